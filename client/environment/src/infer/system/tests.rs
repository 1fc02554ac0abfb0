use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::sync::atomic::{AtomicBool, Ordering};

use super::*;
use crate::LayerEntry;
use crate::prefix::test_tree::TestTree;

#[test]
fn program_comes_with_its_dependencies_plug_ins_and_generated_files() {
    let system = TestSystem::with_ocr();
    let closure = system.closure(&needs_of("/usr/bin/ocr"));
    let expected = "bash blas-fast blas-plain ocr ocr-data ocr-german viewer";
    assert_eq!(package_layers(&closure), expected);
    let paths = shipped_paths(&closure);
    for path in [
        "/bin",
        "/etc/ocr/ocr.conf",
        "/usr/bin/bash",
        "/usr/bin/reader",
        "/usr/local/share/ocr/latin",
        "/usr/share/ocr/index",
        "/var/lib/ocr/state",
    ] {
        assert!(paths.contains(&path), "{path} is not in {paths:?}");
    }
    assert_eq!(closure.warnings, [""; 0]);
}

#[test]
fn private_files_documentation_and_gpu_drivers_are_left_out() {
    let system = TestSystem::with_ocr();
    let private = "usr/share/ocr/license.dat usr/bin/admin";
    system.tree.touch("", private);
    for file in private.split(' ') {
        fs::set_permissions(system.tree.path(file), Permissions::from_mode(0o700)).unwrap();
    }
    system.tree.link("usr/share/ocr/keys", "/etc/ssh/host");
    let closure = system.closure(&needs_of("/usr/bin/ocr /usr/bin/admin"));
    let paths = shipped_paths(&closure);
    for part in "admin /doc/ /etc/ssh libcuda license /locale/".split(' ') {
        assert!(!paths.iter().any(|it| it.contains(part)), "{paths:?}");
    }
    let warning = "`/usr/bin/admin` is not shipped, because not every user may read it";
    assert_eq!(closure.warnings, [warning]);
}

#[test]
fn messages_in_the_users_language_do_not_change_the_packages_layers() {
    let system = TestSystem::with_ocr();
    let mut needs = needs_of("/usr/bin/ocr");
    let plain = system.closure(&needs);
    needs.languages.insert("de".into());
    let mut translated = system.closure(&needs);
    let translations = translated.layers.pop().unwrap();
    let paths = Vec::from_iter(translations.entries.keys());
    assert_eq!(paths, ["/usr/share/locale/de/ocr.mo"]);
    assert_eq!(shipped_paths(&translated), shipped_paths(&plain));
}

#[test]
fn programs_that_are_not_shipped_have_stubs_at_their_paths() {
    let system = TestSystem::with_ocr();
    let closure = system.closure(&needs_of("/usr/bin/ocr"));
    let stubs = closure.layers[0].entries.iter();
    let stubs = stubs.filter(|(_, entry)| matches!(entry, LayerEntry::Symlink(_)));
    let stubs = Vec::from_iter(stubs.map(|(path, _)| path));
    assert_eq!(stubs, ["/usr/bin/browser", "/usr/bin/ocr-gui"]);
}

#[test]
fn python_has_its_packages_only_if_the_job_needs_them() {
    let system = TestSystem::new();
    let files = "/usr/bin/python3.11 /usr/lib/python3.11/os.py";
    system.install("python3.11", "", files);
    system.install("python3-yaml", "", "/usr/lib/python3/dist-packages/yaml.py");
    let by_hand = "/usr/local/lib/python3.11/dist-packages/mine.py";
    system.tree.write(&by_hand[1..], "");

    let mut needs = needs_of("/usr/bin/python3.11");
    let bare = system.closure(&needs);
    assert_eq!(package_layers(&bare), "python3.11");
    assert!(!shipped_paths(&bare).contains(&by_hand));

    needs.has_python_packages = true;
    let complete = system.closure(&needs);
    assert_eq!(package_layers(&complete), "python3-yaml python3.11");
    assert!(shipped_paths(&complete).contains(&by_hand));
}

#[test]
fn without_dpkg_the_base_tools_and_the_programs_directories_are_shipped() {
    let system = TestSystem::new();
    let files = "bin/bash bin/ocr bin/other share/ocr/english share/other/data";
    system.tree.touch("usr", files);
    let closure = system.closure(&needs_of("/usr/bin/ocr"));
    let mut paths = shipped_paths(&closure);
    paths.retain(|path| path.starts_with("/usr"));
    let expected = ["/usr/bin/bash", "/usr/bin/ocr", "/usr/share/ocr/english"];
    assert_eq!(paths, expected);
    assert!(closure.warnings[0].contains("no dpkg database"));
}

#[test]
fn cached_layers_are_used_until_a_file_outside_the_packages_changes() {
    let system = TestSystem::with_ocr();
    let cache = tempfile::tempdir().unwrap();
    let installed = InstalledSystem::new(system.root(), "fingerprint", cache.path());
    let packer = LayerPacker::new(cache.path());
    let pack = || {
        let has_packed = AtomicBool::new(false);
        let on_progress = |_| has_packed.store(true, Ordering::Relaxed);
        let needs = needs_of("/usr/bin/ocr");
        let packed = installed.pack(&needs, &[], u64::MAX, &packer, &on_progress);
        (packed.unwrap().layers.unwrap(), has_packed.into_inner())
    };
    let (first, _) = pack();
    assert_eq!(pack(), (first.clone(), false));

    system.tree.write("usr/local/share/ocr/greek", "");
    let (second, _) = pack();
    assert_eq!(second.iter().filter(|it| !first.contains(it)).count(), 1);

    fs::remove_file(&second[0].file).unwrap();
    assert_eq!(pack(), (second, true));
}

#[test]
fn version_is_that_of_the_package_with_the_program() {
    let system = TestSystem::with_ocr();
    let cache = tempfile::tempdir().unwrap();
    let installed = InstalledSystem::new(system.root(), "fingerprint", cache.path());
    let programs = ["bash", "unowned"].map(|it| (it.into(), Path::new("/usr/bin").join(it)));
    let versions = installed.versions(&programs.into()).unwrap();
    assert_eq!(versions, [("bash".into(), "1:2.0-1".into())].into());
}

/// A made-up Debian system with merged `/usr`.
struct TestSystem {
    tree: TestTree,
}

impl TestSystem {
    fn new() -> Self {
        let tree = TestTree::new();
        tree.link("bin", "usr/bin");
        fs::create_dir_all(tree.path("usr/bin")).unwrap();
        Self { tree }
    }

    fn with_ocr() -> Self {
        let system = Self::new();
        system.install("bash", "", "/bin/bash");
        system.install(
            "ocr",
            "Depends: blas-plain (>= 3) | blas, debconf\nRecommends: gone | viewer, www-browser",
            "/usr/bin/ocr /usr/share/ocr/english /usr/share/doc/ocr/README /usr/lib/libcuda.so.1 \
             /usr/share/locale/de/ocr.mo /usr/share/locale/fr/ocr.mo /etc/ocr/ocr.conf \
             /etc/ssh/host /var/lib/ocr/state",
        );
        system.install("ocr-data", "Source: ocr (2.0)", "/usr/share/ocr-data/a");
        system.install("ocr-dev", "Source: ocr", "/usr/include/ocr.h");
        system.install("ocr-gui", "Source: ocr", "/usr/bin/ocr-gui");
        system.install("ocr-german", "", "/usr/share/ocr/german");
        system.install("blas-plain", "", "/usr/lib/blas/plain");
        system.install("blas-fast", "Provides: blas", "/usr/lib/blas/fast");
        system.install("debconf", "", "/usr/share/debconf/module");
        system.install("viewer", "", "/usr/bin/viewer");
        system.install("browser", "Provides: www-browser", "/usr/bin/browser");
        let tree = &system.tree;
        tree.touch("usr", "share/ocr/index local/share/ocr/latin");
        tree.link("usr/bin/reader", "/etc/alternatives/reader");
        tree.link("etc/alternatives/reader", "/usr/bin/viewer");
        system
    }

    fn install(&self, name: &str, fields: &str, files: &str) {
        let mut list = BTreeSet::new();
        for file in files.split(' ') {
            let path = self.tree.write(&file[1..], name);
            fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
            list.extend(Path::new(file).ancestors().map(|it| it.to_str().unwrap()));
        }
        let list = Vec::from_iter(list).join("\n");
        let tree = &self.tree;
        tree.write(format!("var/lib/dpkg/info/{name}:amd64.list"), &list);
        let status = fs::read_to_string(tree.path("var/lib/dpkg/status")).unwrap_or_default();
        let paragraph = format!(
            "Package: {name}\nStatus: install ok installed\nArchitecture: amd64\n\
             Version: 1:2.0-1\n{fields}\n\n"
        );
        tree.write("var/lib/dpkg/status", &(status + &paragraph));
    }

    fn root(&self) -> FileSystemRoot {
        FileSystemRoot::new(&self.tree.root)
    }

    fn closure(&self, needs: &SystemNeeds) -> SystemClosure {
        let config_paths = ["/etc/alternatives", "/etc/ocr", "/var/lib/ocr"].map(PathBuf::from);
        SystemClosure::collect(&self.root(), &config_paths, needs).unwrap()
    }
}

fn needs_of(programs: &str) -> SystemNeeds {
    SystemNeeds {
        programs: programs.split(' ').map(PathBuf::from).collect(),
        search_directories: ["/usr/bin".into()].into(),
        ..SystemNeeds::default()
    }
}

fn package_layers(closure: &SystemClosure) -> String {
    let names = closure.layers[1..].iter().map(|it| it.name.as_str());
    let packages: BTreeSet<_> = names.filter(|it| !it.contains(['/', ' '])).collect();
    Vec::from_iter(packages).join(" ")
}

/// Without the stubs.
fn shipped_paths(closure: &SystemClosure) -> Vec<&str> {
    let paths = closure.layers[1..].iter().flat_map(|it| it.entries.keys());
    let paths: BTreeSet<_> = paths.map(|path| path.to_str().unwrap()).collect();
    Vec::from_iter(paths)
}
