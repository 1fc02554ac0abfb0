use super::test_tree::TestTree;
use super::*;
use crate::LayerEntry;

const ELF: &str = "\x7fELF";
const SITE: &str = "venv/lib/python3.12/site-packages";

#[test]
fn virtual_environment_has_a_layer_for_each_package_and_its_bytecode() {
    let tree = tree_with_venv();
    let files = r#"a/__init__.py a/fast.so "a/x,y.txt" ../../../bin/tool"#;
    install(&tree, SITE, "a", files);
    tree.write(format!("{SITE}/a/fast.so"), ELF);
    tree.touch(SITE, "a/__pycache__/__init__.cpython-312.pyc stray.py");
    tree.touch("venv", "pip.conf .env");

    let contents = contents_of(&tree, "venv/bin/tool", None);
    assert_eq!(
        names_in(&contents, "a-1"),
        "tool __init__.py fast.so x,y.txt RECORD"
    );
    let bytecode = names_in(&contents, "a-1 (bytecode)");
    assert_eq!(bytecode, "__init__.cpython-312.pyc");
    assert_eq!(names_in(&contents, "site-packages"), "stray.py");
    assert_eq!(names_in(&contents, "/venv"), "python lib64 pyvenv.cfg");
    let binaries = ["python/bin/python3.12", &format!("{SITE}/a/fast.so")];
    assert_eq!(contents.binaries, binaries.map(|it| tree.path(it)));
    assert_eq!(mounts(&tree, &contents), "python venv");
    assert_eq!(contents.warnings, [""; 0]);
}

#[test]
fn base_interpreter_comes_without_packages_unless_the_environment_sees_them() {
    let tree = tree_with_venv();
    let base_site = "python/lib/python3.12/site-packages";
    install(&tree, base_site, "b", "b.py ../../../bin/b");
    let unused = "test/test_os.py config/libpython3.12.a __pycache__/os.cpython-312.opt-1.pyc";
    tree.touch("python/lib/python3.12", unused);

    let isolated = contents_of(&tree, "venv/bin/python", None);
    assert_eq!(names_in(&isolated, "/python"), "python3.12 config os.py");
    assert_eq!(names_in(&isolated, "b-1"), "");

    let config = "home = ../python/bin\ninclude-system-site-packages = true";
    tree.write("venv/pyvenv.cfg", config);
    let open = contents_of(&tree, "venv/bin/python", None);
    assert_eq!(names_in(&open, "/python"), "python3.12 config os.py");
    assert_eq!(names_in(&open, "b-1"), "b RECORD b.py");
}

#[test]
fn links_on_the_way_to_the_base_interpreter_are_shipped() {
    let tree = tree_with_venv();
    tree.link("minor", "python");
    tree.link("alias", "other");
    tree.write("other/pyvenv.cfg", "home = @/minor/bin");
    tree.link("other/bin/python", "@/minor/bin/python3.12");
    let contents = contents_of(&tree, "alias/bin/python", None);
    assert_eq!(names_in(&contents, "symbolic links"), "alias minor");
    assert_eq!(mounts(&tree, &contents), "alias minor other python");
}

#[test]
fn copied_interpreter_is_traced_through_home() {
    let tree = tree_with_venv();
    fs::remove_file(tree.path("venv/bin/python")).unwrap();
    tree.executable("venv/bin/python", ELF);
    let contents = contents_of(&tree, "venv/bin/python", None);
    assert_eq!(mounts(&tree, &contents), "python venv");
}

#[test]
fn system_interpreter_is_left_to_the_caller() {
    let tree = TestTree::new();
    tree.write("venv/pyvenv.cfg", "home = /usr/bin");
    tree.link("venv/bin/python", "/usr/bin/env");
    let contents = contents_of(&tree, "venv/bin/python", None);
    let interpreter = Path::new("/usr/bin/env").canonicalize().unwrap();
    assert_eq!(contents.system_programs, [interpreter]);
    assert_eq!(mounts(&tree, &contents), "venv");
}

#[test]
fn environment_without_its_base_is_an_error() {
    let tree = tree_with_venv();
    fs::remove_dir_all(tree.path("python")).unwrap();
    let prefix = InstallationPrefix::at(&tree.path("venv")).unwrap();
    let error = prefix
        .contents(options(&shell_in(&tree, "elsewhere")))
        .unwrap_err();
    assert!(matches!(error, PrefixError::MissingInterpreter { .. }));
}

#[test]
fn project_that_is_its_own_environment_is_neither_shipped_nor_hidden() {
    let tree = tree_with_venv();
    tree.touch("venv", "data/secret.csv run.sh");
    assert_eq!(prefix_of(&tree, "venv/run.sh"), None);
    let contents = contents_of(&tree, "venv/bin/python", Some("venv"));
    assert_eq!(
        mounts(&tree, &contents),
        "python venv/bin venv/lib venv/lib64 venv/pyvenv.cfg"
    );
    assert!(!names_in(&contents, "").contains("secret"));
    assert_eq!(
        contents_of(&tree, "venv/bin/python", None).warnings.len(),
        1
    );
}

#[test]
fn file_linked_to_an_installers_cache_is_shipped_as_a_copy() {
    let tree = tree_with_venv();
    let cached = tree.write("cache/a.py", "");
    let link = tree.link(&format!("{SITE}/a.py"), "@/cache/a.py");
    tree.link("venv/share", "@/cache");
    let contents = contents_of(&tree, "venv/bin/python", None);
    let entry = contents.layers.iter().find_map(|it| it.entries.get(&link));
    assert!(matches!(entry, Some(LayerEntry::Local(source)) if *source == cached));
    assert!(contents.warnings[0].contains("venv/share` links to"));
}

#[test]
fn editable_install_ships_importable_source_unless_the_workspace_has_it() {
    let tree = tree_with_venv();
    tree.write(format!("{SITE}/p.pth"), "# note\nimport os\n@/p\n@/gone\n");
    tree.touch(
        "p",
        "setup.py top.py data/big.csv scripts/plot.py .git/HEAD",
    );
    tree.touch("p/pkg", "__init__.py table.csv .env server.key sub/m.py");
    tree.touch(".ssh", "config");
    tree.link("p/pkg/settings", "@/.ssh/config");

    let outside = contents_of(&tree, "venv/bin/python", Some("elsewhere"));
    assert_eq!(names_in(&outside, "/pkg"), "__init__.py m.py table.csv");
    assert_eq!(mounts(&tree, &outside), "p/pkg p/top.py python venv");
    assert_eq!(outside.warnings.len(), 2);

    let inside = contents_of(&tree, "venv/bin/python", Some("p"));
    assert_eq!(mounts(&tree, &inside), "python venv");
    let below = contents_of(&tree, "venv/bin/python", Some("p/pkg/sub"));
    assert_eq!(
        mounts(&tree, &below),
        "p/pkg/__init__.py p/pkg/table.csv p/top.py python venv"
    );
}

#[test]
fn script_does_not_get_the_files_beside_it_shipped() {
    let tree = tree_with_venv();
    tree.write(format!("{SITE}/p.pth"), "@/p\n");
    tree.touch(
        "p",
        "code/a.py reports/a.py reports/pay.csv reports/old/pay.csv",
    );
    tree.touch("p/reports/pkg", "__init__.py table.csv");

    for workspace in [Some("elsewhere"), None] {
        let contents = contents_of(&tree, "venv/bin/python", workspace);
        assert_eq!(
            mounts(&tree, &contents),
            "p/code p/reports/a.py p/reports/pkg python venv"
        );
        assert_eq!(contents.warnings.is_empty(), workspace.is_some());
    }
}

#[test]
fn package_record_outside_an_environment_cannot_claim_a_credential() {
    let tree = tree_with_venv();
    tree.write(format!("{SITE}/p.pth"), "@/p/site-packages\n");
    tree.write("p/site-packages/a-1.dist-info/RECORD", ".env,,\n");
    tree.write("p/site-packages/.env", "KEY=1");

    let contents = contents_of(&tree, "venv/bin/python", None);
    assert!(contents.warnings[0].contains("site-packages/.env"));
}

#[test]
fn editable_install_ships_no_excluded_module_or_package() {
    let tree = tree_with_venv();
    tree.write(format!("{SITE}/p.pth"), "@/p\n");
    tree.write(
        format!("{SITE}/__editable___a.py"),
        "MAPPING = {'a': '@/p/mapped'}",
    );
    tree.write("p/.swarmignore", "private/\nmapped\nsettings.py\n");
    tree.touch(
        "p",
        "top.py settings.py private/a.py private/a.csv mapped/__init__.py",
    );

    let contents = contents_of(&tree, "venv/bin/python", Some("elsewhere"));
    assert_eq!(mounts(&tree, &contents), "p/top.py python venv");
    assert!(contents.warnings[0].contains("p/private"));
}

#[test]
fn mapped_or_linked_namespace_package_ships_no_data() {
    let tree = tree_with_venv();
    tree.touch("p", "mapped/a.py mapped/tax.txt linked/b.py linked/tax.txt");
    tree.write(
        format!("{SITE}/__editable___a.py"),
        "MAPPING = {'a': '@/p/mapped'}",
    );
    tree.link(&format!("{SITE}/linked"), "@/p/linked");

    let contents = contents_of(&tree, "venv/bin/python", Some("elsewhere"));
    assert_eq!(
        mounts(&tree, &contents),
        "p/linked/b.py p/mapped/a.py python venv"
    );
}

#[test]
fn link_to_an_excluded_file_outside_the_project_is_not_followed() {
    let tree = tree_with_venv();
    tree.write("data/.swarmignore", "pay.*\n");
    tree.touch("data", "pay.zip pay.csv info/index.json");
    tree.link("venv/lib/a", "@/data/pay.zip");
    tree.link("venv/lib/b", "@/data/pay.csv");

    let contents = contents_of(&tree, "venv/bin/python", Some("elsewhere"));
    let layers = format!("{:?}", contents.layers);
    assert!(
        layers.contains("venv/lib/a") && !layers.contains("pay."),
        "{layers}"
    );
}

#[test]
fn import_hooks_and_egg_links_are_followed_or_reported() {
    let tree = tree_with_venv();
    tree.touch("p", "a/__init__.py b.py b.txt c/__init__.py unmapped.py");
    tree.touch("q", "d.py");
    for (name, content) in [
        (
            "__editable___p_finder.py",
            "MAPPING: dict[str, str] = {'a': '@/p/a', 'b': '@/p/b'}",
        ),
        (
            "_editable_impl_c.py",
            "F.map_module('c', '@/p/c/__init__.py')",
        ),
        ("q.egg-link", "@/q\n."),
        ("_meson_editable_loader.py", "install()"),
    ] {
        tree.write(format!("{SITE}/{name}"), content);
    }
    let contents = contents_of(&tree, "venv/bin/python", None);
    assert_eq!(
        mounts(&tree, &contents),
        "p/a p/b.py p/c python q/d.py venv"
    );
    assert_eq!(contents.warnings.len(), 1);
    assert!(contents.warnings[0].contains("_meson_editable_loader.py"));
}

#[test]
fn conda_base_is_shipped_without_caches_and_settings() {
    let tree = tree_with_conda();
    install(&tree, "conda/lib/python3.12/site-packages", "a", "a.py");
    let private = "pkgs/x/y envs/e/bin/z .condarc pip.conf conda-meta/history etc/conda/tokens/t";
    tree.touch("conda", private);
    tree.touch("conda", "ssl/generated.pem");
    let contents = contents_of(&tree, "conda/bin/samtools", None);
    assert_eq!(names_in(&contents, "samtools"), "samtools");
    assert_eq!(names_in(&contents, "a-1"), "RECORD a.py");
    assert_eq!(
        names_in(&contents, "/conda"),
        "conda-meta conda generated.pem"
    );
}

#[test]
fn conda_base_of_a_virtual_environment_is_only_python_and_its_dependencies() {
    let tree = tree_with_conda();
    tree.write("venv/pyvenv.cfg", "home = @/conda/bin");
    tree.link("venv/bin/python", "@/conda/bin/python3.12");
    let contents = contents_of(&tree, "venv/bin/python", None);
    let expected = "python3.12 libz.so python pyvenv.cfg";
    assert_eq!(names_in(&contents, ""), expected);
}

#[test]
fn user_site_is_shipped_without_the_rest_of_its_base() {
    let tree = tree_with_venv();
    let site = "home/.local/lib/python3.12/site-packages";
    install(&tree, site, "a", "a.py ../../../bin/a ../../../share/a/x/y");
    tree.touch("home/.local", "bin/unrelated share/keyrings/login");
    let contents = contents_of(&tree, "home/.local/bin/a", None);
    let expected = format!("home/.local/bin/a {site} home/.local/share/a");
    assert_eq!(mounts(&tree, &contents), expected);
    assert_eq!(names_in(&contents, ""), "a RECORD a.py y");
    assert_eq!(prefix_of(&tree, "home/.local/bin/unrelated"), None);

    let mut variables = vec![("HOME".into(), tree.path("home").into())];
    let site_of = |python, variables: &[_]| {
        InstallationPrefix::user_site(&tree.path(python), variables).map(|it| it.path)
    };
    let base = "python/bin/python3.12";
    assert_eq!(site_of(base, &variables), Some(tree.path(site)));
    assert_eq!(site_of("venv/bin/python", &variables), None);
    variables.push(("PYTHONNOUSERSITE".into(), "1".into()));
    assert_eq!(site_of(base, &variables), None);
}

#[test]
fn only_the_users_own_base_is_a_user_site() {
    let tree = TestTree::new();
    let site = "project/.local/lib/python3.12/site-packages";
    install(&tree, site, "a", "../../../bin/a");
    assert_eq!(prefix_of(&tree, "project/.local/bin/a"), None);
}

#[test]
fn records_of_a_user_site_in_the_project_claim_no_private_file() {
    let tree = TestTree::new();
    let site = "project/base/lib/python3.12/site-packages";
    tree.link("project/base/ssh", "@/home/.ssh");
    tree.link("project/base/documents", "@/home/documents");
    tree.touch("home", ".ssh/config documents/tax.txt");
    let claimed = ["bin/a", ".env", "ssh/config", "documents/tax.txt"];
    let record = claimed.map(|it| format!("../../../{it}")).join(" ");
    install(&tree, site, "a", &record);
    for file in claimed {
        tree.write(format!("project/base/{file}"), "content");
    }
    tree.write("project/.swarmignore", "patients.csv");
    tree.write(format!("{site}/a/patients.csv"), "content");
    let variables = [
        ("HOME".into(), tree.path("home").into()),
        ("PYTHONUSERBASE".into(), tree.path("project/base").into()),
    ];
    let shell = UserShell::new(&tree.path("project"), &variables);

    let prefix = InstallationPrefix::of_program(&tree.path("project/base/bin/a"), &shell).unwrap();
    let contents = prefix.contents(options(&shell)).unwrap();
    let mounted = mounts(&tree, &contents);
    assert!(!mounted.contains("home"), "{mounted}");
    assert_eq!(names_in(&contents, "a-1"), "a RECORD");
    for name in [".env", "config", "tax.txt", "patients.csv"] {
        assert!(!names_in(&contents, "").contains(name), "{name}");
    }
}

#[test]
fn prefix_is_found_through_links_and_version_managers() {
    let tree = tree_with_venv();
    tree.touch(
        "",
        "venv/bin/black .nvm/versions/node/v22/bin/node own/bin/x",
    );
    tree.link(".local/bin/black", "../../venv/bin/black");
    tree.link("loop", "loop");
    let prefix_of = |it| prefix_of(&tree, it).map(|it| it.path);
    assert_eq!(prefix_of(".local/bin/black"), Some(tree.path("venv")));
    let node = tree.path(".nvm/versions/node/v22");
    assert_eq!(prefix_of(".nvm/versions/node/v22/bin/node"), Some(node));
    assert_eq!(prefix_of("own/bin/x"), None);
    assert_eq!(prefix_of("loop"), None);
}

#[test]
fn shared_directories_are_never_prefixes() {
    let tree = TestTree::new();
    tree.touch(".local", "bin/python3.12 lib/python3.12/os.py");
    for directory in [Path::new("/"), Path::new("/usr"), &tree.path(".local")] {
        assert_eq!(InstallationPrefix::at(directory), None);
    }
    assert!(layout::is_shared_directory(&tree.root, Some(&tree.root)));
}

#[test]
fn shim_is_resolved_by_its_manager_in_the_working_directory() {
    let tree = TestTree::new();
    let manager = "#!/bin/sh\nread version <.version && echo \"$TOOL_ROOT/$version/$2\"";
    tree.executable("pyenv", manager);
    let shim = "#!/bin/sh\nexport TOOL_ROOT=\"@\"\nexec \"@/pyenv\" exec \"$program\"\n";
    let shim = tree.executable("shims/tool", shim);
    let real = tree.write("v2/tool", "");
    tree.write("project/.version", "v2\n");
    let resolved = resolve_shim(&shim, &shell_in(&tree, "project")).unwrap();
    assert_eq!(resolved.as_ref(), Some(&real));
    let shell = shell_in(&tree, "v2");
    assert_eq!(resolve_shim(&real, &shell).unwrap(), None);
    assert!(resolve_shim(&shim, &shell).is_err());

    let rustup = tree.executable("bin/rustup", "#!/bin/sh\necho @/v2/$2");
    let proxy = tree.link("bin/tool", "rustup");
    assert_eq!(resolve_shim(&proxy, &shell).unwrap(), Some(real));
    assert_eq!(resolve_shim(&rustup, &shell).unwrap(), None);
}

#[test]
fn no_file_of_a_project_is_run_as_a_shim_or_a_manager() {
    let tree = TestTree::new();
    for manager in ["pyenv", "unknown", "project/pyenv", "project/mise"] {
        tree.executable(manager, "#!/bin/sh\n: >@/ran; echo $0");
    }
    let shim = |manager: &str| format!("#!/bin/sh\nexec {manager} exec x");
    let shell = shell_in(&tree, "project");
    for program in [
        tree.executable("project/shims/in-project", &shim("@/pyenv")),
        tree.executable("other/shims/not-on-path", &shim("@/pyenv")),
        tree.write("shims/not-executable", &shim("@/pyenv")),
        tree.executable("shims/unknown-manager", &shim("@/unknown")),
        tree.executable("shims/manager-in-project", &shim("@/project/pyenv")),
        tree.executable("shims/relative-manager", &shim("./pyenv")),
        tree.link("project/link", "mise"),
        tree.link("bin/link", "@/project/mise"),
    ] {
        assert_eq!(resolve_shim(&program, &shell).unwrap(), None, "{program:?}");
    }
    assert!(!tree.path("ran").exists());

    fs::create_dir(tree.path("home")).unwrap();
    let genuine = tree.executable("shims/genuine", &shim("@/pyenv"));
    assert!(
        is_shim(&genuine, &shell_in(&tree, "")),
        "above the home directory"
    );
}

#[test]
fn plain_files_do_not_make_a_prefix() {
    let tree = TestTree::new();
    tree.executable("project/bin/tool", "");
    tree.touch(
        "project",
        "conda-meta/x pyvenv.cfg bin/python bin/python3.12 lib/python3.12/os.py",
    );
    assert_eq!(prefix_of(&tree, "project/bin/tool"), None);
}

#[test]
fn import_paths_lead_to_nothing_private() {
    let tree = tree_with_venv();
    tree.touch(
        "home",
        ".ssh/id_rsa .aws/a.py notes.txt top.py lib.zip photos/a.jpg",
    );
    tree.link("innocent.py", "home/.ssh/id_rsa");
    let paths = "@/home/.ssh/id_rsa\n@/home/.aws\n@/home/notes.txt\n@/innocent.py\n\
        @/home\n@\n@/home/lib.zip";
    tree.write(format!("{SITE}/a.pth"), paths);
    tree.write(
        format!("{SITE}/__editable___a.py"),
        "MAPPING = {'a': '@/home', 'b': '@/home/photos'}",
    );
    let contents = contents_for_volunteers(&tree, "venv/bin/python");
    assert_eq!(mounts(&tree, &contents), "home/lib.zip python venv");
    assert!(
        contents.warnings[0].ends_with("and 1 more"),
        "{:?}",
        contents.warnings
    );
}

#[test]
fn credentials_in_a_prefix_and_behind_its_links_stay_here() {
    let tree = tree_with_venv();
    install(&tree, SITE, "a", "a/test.key");
    let owned = tree.write(format!("{SITE}/a/test.key"), "fixture");
    let bundle = tree.write("venv/lib/ca.pem", "-----BEGIN CERTIFICATE-----");
    let secrets = ["venv/lib/.env", "venv/lib/.aws/config", "venv/lib/own.pem"]
        .map(|it| tree.write(it, "secret"));
    tree.write("home/.ssh/id_rsa", "secret");
    let link = tree.link("venv/lib/k", "@/home/.ssh/id_rsa");

    let contents = contents_of(&tree, "venv/bin/python", None);
    for path in [owned, bundle, link] {
        assert_eq!(source_of(&contents, &path), Some(path));
    }
    assert!(secrets.iter().all(|it| source_of(&contents, it).is_none()));
    assert!(contents.warnings[0].contains("lib/.env") && contents.warnings[1].contains("lib/k"));
}

#[test]
fn environment_that_is_planted_around_private_files_does_not_ship_them() {
    for marker in ["pyvenv.cfg", "conda-meta/history"] {
        let tree = tree_with_venv();
        tree.write(format!("project/config/{marker}"), "home = @/python/bin");
        tree.link("project/config/bin/python", "@/python/bin/python3.12");
        let site = "project/config/lib/python3.12/site-packages";
        let claimed = ["prod.key", "etc/tls.key", "private.yaml"];
        let record = claimed.map(|it| format!("../../../{it}")).join(" ");
        install(&tree, site, "a", &format!("{record} a/table.yaml"));
        tree.write("project/.swarmignore", "*.yaml");
        let private = claimed.map(|it| tree.write(format!("project/config/{it}"), "secret"));

        let contents = contents_of(&tree, "project/config/bin/python", Some("project"));
        assert!(private.iter().all(|it| source_of(&contents, it).is_none()));
        assert_eq!(names_in(&contents, "a-1"), "table.yaml RECORD");
    }
}

#[test]
fn links_lead_only_to_software() {
    let tree = tree_with_venv();
    tree.touch("cache", "wheel/a-1.dist-info/RECORD conda/info/index.json");
    tree.write("project/.swarmignore", "settings.py");
    let link_to = |target: &str| {
        let name = target.replace('/', "-");
        let link = tree.link(&format!("venv/lib/{name}"), &format!("@/{target}"));
        (link, tree.write(target, "content"))
    };
    let software = [
        "cache/wheel/a/table.csv",
        "cache/conda/share/model",
        "code/module.py",
    ]
    .map(link_to);
    let private = ["home/dotfiles/netrc", "home/tax.txt", "project/settings.py"].map(link_to);

    let contents = contents_of(&tree, "venv/bin/python", Some("project"));
    for (link, target) in software {
        assert_eq!(source_of(&contents, &link), Some(target));
    }
    for (link, _) in private {
        assert_eq!(source_of(&contents, &link), Some(link));
    }
    assert!(contents.warnings[0].contains("home-tax.txt"));
}

#[test]
fn import_hook_maps_only_packages() {
    let tree = tree_with_venv();
    let files = ".config/gh/hosts.yml .config/vim/plugin.py Documents/plot.py code/space/a.py";
    tree.touch("home", files);
    let targets = [".config", ".config/gh", "Documents", "code/space"];
    let mapping = targets.map(|it| format!("'a': '@/home/{it}'")).join(", ");
    tree.write(
        format!("{SITE}/__editable___a.py"),
        &format!("MAPPING = {{{mapping}}}"),
    );

    let contents = contents_of(&tree, "venv/bin/python", None);
    assert_eq!(mounts(&tree, &contents), "home/code/space python venv");
}

#[test]
fn volunteers_get_no_activation_script_or_linked_document() {
    let tree = tree_with_conda();
    let record = r#"{"name": "a", "files": ["etc/conda/activate.d/a.sh"]}"#;
    tree.write("conda/conda-meta/a.json", record);
    tree.touch(
        "conda",
        "bin/activate etc/conda/activate.d/a.sh etc/conda/activate.d/own.sh data.csv",
    );
    tree.write("notes.txt", "private");
    let library = tree.write("libb.so", ELF);
    let to_notes = tree.link("conda/lib/notes", "@/notes.txt");
    let to_library = tree.link("conda/lib/libb.so", "@/libb.so");

    let contents = contents_for_volunteers(&tree, "conda/bin/samtools");
    assert_eq!(names_in(&contents, "/conda"), "conda-meta libb.so notes");
    assert!(names_in(&contents, "").contains("a.sh"));
    assert_eq!(source_of(&contents, &to_notes), Some(to_notes));
    assert_eq!(source_of(&contents, &to_library), Some(library));
    assert_eq!(contents.warnings.len(), 3);
}

/// A standalone installation in `python`, and an empty environment in `venv`.
fn tree_with_venv() -> TestTree {
    let tree = TestTree::new();
    tree.executable("python/bin/python3.12", ELF);
    tree.touch("python", "lib/python3.12/os.py");
    tree.write("venv/pyvenv.cfg", "home = @/python/bin\n");
    tree.link("venv/bin/python", "@/python/bin/python3.12");
    tree.link("venv/lib64", "lib");
    fs::create_dir_all(tree.path(SITE)).unwrap();
    tree
}

fn tree_with_conda() -> TestTree {
    let tree = TestTree::new();
    for (name, file, depends) in [
        ("python", "bin/python3.12", vec!["zlib >=1.3", "__glibc"]),
        ("samtools", "bin/samtools", vec!["zlib"]),
        ("zlib", "lib/libz.so", vec![]),
    ] {
        tree.executable(&format!("conda/{file}"), "");
        let record = serde_json::json!({ "name": name, "files": [file], "depends": depends });
        tree.write(format!("conda/conda-meta/{name}.json"), &record.to_string());
    }
    tree
}

/// Creates a distribution with the files named by the words of `files`.
fn install(tree: &TestTree, site: &str, name: &str, files: &str) {
    let record_path = format!("{name}-1.dist-info/RECORD");
    let recorded = files.split(' ').chain([record_path.as_str()]);
    let record: String = recorded
        .flat_map(|file| [file, ",sha256=x,1\r\n"])
        .collect();
    tree.write(format!("{site}/{record_path}"), &record);
    tree.touch(site, &files.replace('"', ""));
}

fn prefix_of(tree: &TestTree, program: &str) -> Option<InstallationPrefix> {
    InstallationPrefix::of_program(&tree.path(program), &shell_in(tree, "elsewhere"))
}

fn contents_of(tree: &TestTree, program: &str, workspace: Option<&str>) -> PrefixContents {
    let prefix = prefix_of(tree, program).unwrap();
    let shell = shell_in(tree, workspace.unwrap_or("elsewhere"));
    let has_workspace = workspace.is_some();
    prefix
        .contents(PrefixOptions {
            has_workspace,
            ..options(&shell)
        })
        .unwrap()
}

fn contents_for_volunteers(tree: &TestTree, program: &str) -> PrefixContents {
    let prefix = prefix_of(tree, program).unwrap();
    let shell = shell_in(tree, "elsewhere");
    prefix
        .contents(PrefixOptions {
            for_volunteers: true,
            ..options(&shell)
        })
        .unwrap()
}

fn options(shell: &UserShell) -> PrefixOptions<'_> {
    PrefixOptions {
        shell,
        has_workspace: false,
        for_volunteers: false,
    }
}

/// A shell with `shims`, `bin` and `project/shims` in `PATH`.
fn shell_in(tree: &TestTree, working_directory: &str) -> UserShell {
    let directories = ["shims", "bin", "project/shims"].map(|it| tree.path(it));
    let variables = [
        ("HOME".into(), tree.path("home").into()),
        ("PATH".into(), env::join_paths(directories).unwrap()),
    ];
    UserShell::new(&tree.path(working_directory), &variables)
}

/// The file that is packed for a path.
fn source_of(contents: &PrefixContents, path: &Path) -> Option<PathBuf> {
    match contents.layers.iter().find_map(|it| it.entries.get(path))? {
        LayerEntry::Local(source) => Some(source.clone()),
        other => panic!("{other:?} is not a local file"),
    }
}

/// The file names in the layers whose own names end with `suffix`.
fn names_in(contents: &PrefixContents, suffix: &str) -> String {
    let layers = contents
        .layers
        .iter()
        .filter(|it| it.name.ends_with(suffix));
    let paths = layers.flat_map(|layer| layer.entries.keys());
    Vec::from_iter(paths.map(|it| paths::name_of(it))).join(" ")
}

fn mounts(tree: &TestTree, contents: &PrefixContents) -> String {
    let mounts = contents.mounts.iter();
    let relative = mounts.map(|it| it.strip_prefix(&tree.root).unwrap().to_str().unwrap());
    Vec::from_iter(relative).join(" ")
}
