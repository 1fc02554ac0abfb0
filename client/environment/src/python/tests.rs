use std::cell::Cell;

use super::*;
use crate::prefix::test_tree::TestTree;

#[test]
fn metadata_is_read_from_the_script_block() {
    assert!(ScriptMetadata::parse("print(1)\n").unwrap().is_none());
    let source = "#!/bin/python\r\n# /// script\r\n# requires-python = '>=3.10'\r\n#\r\n\
        # dependencies = [\n#   'rich<14',\n# ]\n# ///\n# A comment\nimport rich\n";
    let metadata = ScriptMetadata::parse(source).unwrap().unwrap();
    assert_eq!(metadata.requires_python.unwrap(), ">=3.10");
    assert_eq!(metadata.dependencies, ["rich<14"]);
    for invalid in [
        "# /// script\n# dependencies = 3\n# ///",
        "# /// script\n# dependencies = []\nimport rich\n# ///",
        "# /// script\n# ///\n\n# /// script\n# ///",
    ] {
        assert!(ScriptMetadata::parse(invalid).is_err(), "{invalid}");
    }
}

#[test]
fn specifiers_follow_pep_440() {
    let matches = |text| VersionSpecifiers::parse(text).map(|it| it.matches([3, 11, 2]));
    let matching = ">=3.9|>3.11|== 3.11.*|~=3.9|~=3.11.1|>=3, <4|!=3.11|>=3.11.2rc1|===3.11.2|";
    for text in matching.split('|') {
        assert_eq!(matches(text), Ok(true), "{text}");
    }
    for text in "<3.11|<=3.11|==3.11|!=3.*|~=3.10.0|>=3.9,<3.10|<3.11.2.dev0".split('|') {
        assert_eq!(matches(text), Ok(false), "{text}");
    }
    for text in ["3.11", "^3.11", "~=3", ">=3.*", ">=", "==3..1", ">=3.x"] {
        assert!(matches(text).is_err(), "{text}");
    }
}

#[test]
fn default_interpreter_is_preferred_and_then_the_newest_that_fits() {
    let tree = TestTree::new();
    let default = fake_python(&tree, "bin/python3", "3.80.1");
    fake_python(&tree, "bin/python3.81", "3.81.0");
    let newest = fake_python(&tree, "bin/python3.100", "3.100.0");
    let managed = fake_python(&tree, "pyenv/versions/3.90.0/bin/python3", "3.90.0");
    let choose = |it: &str| interpreter(&tree, &format!("requires-python = '{it}'"), &|_| {});
    assert_eq!(choose(">=3.80").unwrap(), default);
    assert_eq!(choose(">=3.81").unwrap(), newest);
    assert_eq!(choose("==3.90.*").unwrap(), managed);
}

#[test]
fn unmet_requirement_names_the_installed_versions() {
    let tree = TestTree::new();
    fake_python(&tree, "bin/python3", "3.80.1");
    let error = interpreter(&tree, "requires-python = '>=3.99'", &|_| {}).unwrap_err();
    let message = error.to_string();
    assert!(message.contains("requires Python >=3.99"), "{message}");
    assert!(message.ends_with("3.80.1"), "{message}");
}

#[test]
fn dependencies_are_installed_once_with_uv() {
    let tree = TestTree::new();
    fake_python(&tree, "bin/python3", "3.80.1");
    let with_index = "dependencies = ['a']\n# tool.uv.index-url = 'https://example.org'";
    let error = interpreter(&tree, with_index, &|_| {}).unwrap_err();
    assert!(matches!(error, ScriptEnvironmentError::NeedsUv { .. }));

    let uv = "#!/bin/sh\nPATH=/usr/bin:/bin\necho $1 >>@/calls\n\
        if [ $1 = venv ]; then mkdir -p \"$5/bin\"; ln -s \"$4\" \"$5/bin/python\"; fi";
    tree.executable("bin/uv", uv);
    let first = interpreter(&tree, "dependencies = ['a', 'b']", &|_| {}).unwrap();
    let second = interpreter(&tree, "dependencies = ['b', 'a']", &|_| {}).unwrap();
    assert_eq!(first, second);
    assert_eq!(
        fs::read_to_string(tree.path("calls")).unwrap(),
        "venv\npip\n"
    );
}

#[test]
fn failed_installation_with_pip_is_not_cached() {
    let tree = TestTree::new();
    let python = "#!/bin/sh\ncase $* in\n\
        *version_info*) echo 3.80.1; echo $0;;\n\
        *install*) echo 'no such package' >&2; exit 1;;\nesac";
    tree.executable("bin/python3", python);
    let attempts = Cell::new(0);
    for expected_attempts in [1, 2] {
        let on_start = |_: &str| attempts.set(attempts.get() + 1);
        let error = interpreter(&tree, "dependencies = ['a']", &on_start).unwrap_err();
        let ScriptEnvironmentError::Install { source, .. } = error else {
            panic!("{error}");
        };
        assert!(source.to_string().ends_with("no such package"));
        assert_eq!(attempts.get(), expected_attempts);
    }
}

#[test]
fn python_of_the_project_runs_only_if_it_is_active() {
    let tree = TestTree::new();
    let own = fake_python(&tree, "project/env/bin/python3", "3.80.1");
    let installed = fake_python(&tree, "bin/python3", "3.80.1");
    tree.executable("pyenv", "#!/bin/sh\necho @/project/env/bin/python3");
    tree.executable("shims/python3", "#!/bin/sh\nexec @/pyenv exec python3");
    std::os::unix::fs::symlink(&installed, tree.path("bin/python3.80")).unwrap();
    let script = tree.write(
        "a.py",
        "# /// script\n# requires-python = '==3.80.1'\n# dependencies = ['a']\n# ///\n",
    );
    let directories = ["project/env/bin", "shims", "bin"].map(|it| tree.path(it));
    let mut variables = vec![("PATH".into(), std::env::join_paths(directories).unwrap())];
    let choose = |variables: &[_]| {
        let shell = UserShell::new(&tree.path("project"), variables);
        script_interpreter(&script, &shell, false, &tree.path("cache"), &|_| {}).unwrap()
    };
    assert_eq!(choose(&variables), Some(tree.path("bin/python3.80")));
    variables.push(("VIRTUAL_ENV".into(), tree.path("project/env").into()));
    assert_eq!(choose(&variables), Some(own));
}

fn fake_python(tree: &TestTree, path: &str, version: &str) -> PathBuf {
    tree.executable(path, &format!("#!/bin/sh\necho {version}; echo $0"))
}

fn interpreter(
    tree: &TestTree,
    metadata: &str,
    on_start: &dyn Fn(&str),
) -> Result<PathBuf, ScriptEnvironmentError> {
    let script = tree.write("a.py", &format!("# /// script\n# {metadata}\n# ///\n"));
    fs::create_dir_all(tree.path("pyenv/shims")).unwrap();
    let search_path = std::env::join_paths([tree.path("pyenv/shims"), tree.path("bin")]).unwrap();
    let shell = UserShell::new(&tree.path("project"), &[("PATH".into(), search_path)]);
    script_interpreter(&script, &shell, true, &tree.path("cache"), on_start).map(Option::unwrap)
}
