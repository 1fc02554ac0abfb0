//! These tests use this machine's shell and C library, and a temporary home directory.

#![cfg(target_os = "linux")]

use std::fs;
use std::process::Command;

use swarm_protocol::MISSING_PROGRAMS_FILE;
use swarm_test_support::skip_missing_prerequisite;

use super::libraries::LibraryFinder;
use super::plan::VariantPlan;
use super::*;
use crate::LayerEntry;
use crate::prefix::test_tree::TestTree;

const SHELL_SCRIPT: &str = "#!/bin/sh\n";

#[test]
fn own_program_comes_with_its_libraries_but_not_its_directory() {
    let user = TestUser::new();
    let compiled = user.compile(
        "mkdir -p home/sim/lib home/other && cd home/sim && touch notes lib/notes
         echo 'int b() { return 0; }' | cc -xc - -shared -fPIC -o ../other/libb.so
         echo 'int b(); int a() { return b(); }' |
             cc -xc - -shared -fPIC -o lib/liba.so.1 -L../other -lb
         ln -s liba.so.1 lib/liba.so
         echo 'int a(); int main() { return a(); }' |
             cc -xc - -o sim -Llib -la -Wl,-rpath,'$ORIGIN/lib',-rpath-link,../other",
    );
    if !compiled {
        return;
    }
    user.tree.link("home/bin/sim", "../sim/sim");
    let plan = user.plan("sim");
    assert!(plan.warnings[0].contains("needs the library `libb.so`"));

    let user = user.with_variable("LD_LIBRARY_PATH", "../other");
    let plan = user.plan("sim");
    assert_eq!(plan.warnings, [""; 0]);
    assert!(plan.installed.is_none());
    let native = plan.native.unwrap();
    let expected = "bin/sim other/libb.so sim/lib/liba.so sim/lib/liba.so.1 sim/sim";
    assert_eq!(user.shipped(&native.variant), expected);
    assert_eq!(native.variant.manifest.mounts.len(), 5);
    assert!(
        native
            .system
            .files
            .iter()
            .any(|it| it.ends_with("libc.so.6"))
    );
}

#[test]
fn libraries_are_those_that_the_dynamic_linker_loads() {
    for program in ["/bin/bash", "/bin/ls", "/bin/tar"] {
        let Ok(output) = Command::new("ldd").arg(program).env_clear().output() else {
            return skip_missing_prerequisite("ldd is not installed");
        };
        let listing = String::from_utf8(output.stdout).unwrap();
        let paths = listing.split_whitespace().filter(|it| it.starts_with('/'));
        let expected: BTreeSet<_> = paths.map(|it| fs::canonicalize(it).unwrap()).collect();
        let mut finder = LibraryFinder::new(FileSystemRoot::new("/"), Vec::new());
        let found = finder.libraries_of(Path::new(program)).unwrap().found;
        let found: BTreeSet<_> = found.into_iter().map(|route| route.target).collect();
        assert_eq!(found, expected, "{program}");
    }
}

#[test]
fn damaged_elf_files_cause_no_panic() {
    let tree = TestTree::new();
    let mut bytes = fs::read("/bin/true").unwrap();
    for index in (0..1024).step_by(7) {
        let original = mem::replace(&mut bytes[index], 0xff);
        fs::write(tree.path("damaged"), &bytes).unwrap();
        elf::ElfFile::read(&tree.path("damaged"));
        bytes[index] = original;
    }
}

#[test]
fn scripts_are_followed_to_the_programs_that_they_name() {
    let user = TestUser::new();
    let tree = &user.tree;
    let script = "#!/usr/bin/env -S bash -e\n. ~/.tokens\nstep | not-installed\n";
    tree.executable("home/work/run", script);
    tree.executable(
        "home/bin/step",
        "#!/bin/sh\n\"${0%/*}/../bin/step\"\n~/last\n",
    );
    tree.executable("home/last", "#!/bin/sh\ntar c .\n");
    tree.write("home/.tokens", "TOKEN=1");

    let plan = user.plan("./run");
    let native = plan.native.unwrap();
    assert_eq!(user.shipped(&native.variant), "bin/step last");
    assert!(native.system.programs.iter().any(|it| it.ends_with("tar")));
    assert!(plan.warnings[0].contains(".tokens`, which a script names, is not shipped"));
    assert_eq!(installed_names(&plan.installed.unwrap()), "bash env");
}

#[test]
fn volunteers_get_a_mentioned_file_only_if_it_is_named_or_in_path() {
    let mut user = TestUser::new();
    let script = "#!/bin/sh\n. ~/cfg/tokens.sh; . ~/.secrets; . ~/.ssh/id_rsa; . ~/.own; step\n";
    user.tree.executable("home/work/run", script);
    user.tree.write("home/cfg/tokens.sh", "TOKEN=1");
    for program in [".secrets", ".ssh/id_rsa", ".own", "bin/step"] {
        user.tree
            .executable(&format!("home/{program}"), SHELL_SCRIPT);
    }
    let shipped = |user: &TestUser| user.shipped(&user.plan("./run").native.unwrap().variant);
    assert_eq!(shipped(&user), "bin/step");

    user.for_volunteers = true;
    let preview = preview_environment(user.request("./run")).unwrap();
    let paths = Vec::from_iter(preview.paths.iter().map(ToString::to_string));
    assert_eq!(paths, [user.tree.path("home/bin/step").to_str().unwrap()]);
    assert_eq!(preview.warnings.len(), 4);

    user.with = vec!["~/cfg/tokens.sh".into()];
    assert_eq!(shipped(&user), "bin/step cfg/tokens.sh");
}

#[test]
fn script_has_no_document_or_excluded_file_shipped() {
    let mut user = TestUser::new();
    let script = "#!/bin/sh\n. ~/tax.txt; . ~/lib/own.sh; . ~/lib/common.sh\n";
    user.tree.executable("home/work/run", script);
    user.tree.touch("home", "lib/own.sh lib/common.sh");
    user.tree.executable("home/tax.txt", "private");
    user.tree.write("home/lib/.swarmignore", "own.sh");
    let plan = user.plan("./run");
    assert_eq!(user.shipped(&plan.native.unwrap().variant), "");
    assert_eq!(plan.warnings, [""; 0]);

    user.has_workspace = false;
    let plan = user.plan("./run");
    let shipped = user.shipped(&plan.native.unwrap().variant);
    assert_eq!(shipped, "lib/common.sh work/run");
    assert_eq!(plan.warnings.len(), 2);
}

#[test]
fn guess_from_a_job_files_script_counts_as_mentioned() {
    let mut user = TestUser::new();
    (user.has_workspace, user.for_volunteers) = (false, true);
    user.tree.touch("home", "tokens.sh .ssh/id_rsa");
    let mut request = user.request("../tokens.sh ../.ssh/id_rsa");
    request
        .programs
        .iter_mut()
        .for_each(|it| it.is_required = false);
    assert!(preview_environment(request).unwrap().paths.is_empty());
}

#[test]
fn working_directory_is_a_prefix_only_if_it_is_active() {
    let user = TestUser::new();
    let tree = &user.tree;
    tree.executable("home/work/bin/tool", SHELL_SCRIPT);
    tree.touch("home", "work/conda-meta/x work/data.csv own.py");
    tree.write(
        "home/work/lib/python3.11/site-packages/a.pth",
        "@/home/own.py",
    );
    assert_eq!(
        user.shipped(&user.plan("./bin/tool").native.unwrap().variant),
        ""
    );

    tree.write(
        "home/work/conda-meta/a.json",
        r#"{"name": "a", "files": ["bin/tool"]}"#,
    );
    let error = user
        .try_plan("./bin/tool", ExtraFiles::default(), true)
        .unwrap_err();
    assert!(error.hint().unwrap().contains("activate it"));

    let prefix = user.working_directory.display().to_string();
    let user = user.with_variable("CONDA_PREFIX", &prefix);
    let shipped = user.shipped(&user.plan("./bin/tool").native.unwrap().variant);
    assert_eq!(
        shipped,
        "work/bin/tool work/conda-meta work/lib/python3.11/site-packages/a.pth"
    );
}

#[test]
fn forged_conda_record_sends_no_directory_to_volunteers() {
    let mut user = TestUser::new();
    user.for_volunteers = true;
    user.tree.executable("home/work/sub/bin/tool", SHELL_SCRIPT);
    user.tree.write(
        "home/work/sub/conda-meta/a.json",
        r#"{"name": "a", "files": ["bin/tool"]}"#,
    );
    let error = user
        .try_plan("sub/bin/tool", ExtraFiles::default(), true)
        .unwrap_err();
    assert!(matches!(
        error,
        InferenceError::Prefix(crate::PrefixError::Unconfirmed { .. })
    ));

    user.with = vec!["./sub".into()];
    assert!(user.plan("sub/bin/tool").native.is_some());
}

#[test]
fn stub_records_its_use_unless_the_call_is_a_probe() {
    let user = TestUser::new();
    user.tree.executable("home/bin/gcc-like", SHELL_SCRIPT);
    let variant = user.plan("cat").native.unwrap().variant;
    assert_eq!(variant.manifest.path_suffix.len(), 1);
    assert!(entry(&variant, "stubs/gcc-like").is_some());

    let script = entry(&variant, "missing-program").unwrap();
    assert_eq!(user.run_as(script, "gcc", "-Wl,-t -o a -lm"), (127, None));
    let expected = (127, Some("gcc\n".into()));
    assert_eq!(user.run_as(script, "gcc", "a.c"), expected);
}

#[test]
fn program_that_shadows_the_systems_is_not_silently_replaced_by_it() {
    let user = TestUser::new();
    let own_sort = user.tree.executable("home/bin/sort", "#!/bin/sh\nexit 3");
    user.tree.executable("home/bin/env", SHELL_SCRIPT);
    let variant = user.plan("cat").native.unwrap().variant;
    assert_eq!(variant.manifest.path_prefix.len(), 1);
    assert!(
        entry(&variant, "bin/env").is_none(),
        "the launcher needs it"
    );

    let stub = entry(&variant, "bin/sort").unwrap();
    assert_eq!(user.run_as(stub, "sort", ""), (3, None), "it was sent");
    let shipped = user.plan("sort").native.unwrap().variant;
    assert!(entry(&shipped, "bin/sort").is_none());

    fs::remove_file(own_sort).unwrap();
    assert_eq!(user.run_as(stub, "sort", ""), (127, Some("sort\n".into())));
}

#[test]
fn shim_is_replaced_by_the_program_that_it_selects() {
    let user = TestUser::new();
    let shims = user.tree.path("home/.rbenv/shims");
    fs::create_dir_all(&shims).unwrap();
    let user = user.with_variable("PATH", &format!("{}:/usr/bin:/bin", shims.display()));
    let tree = &user.tree;
    let manager = "#!/bin/sh\necho @/home/.rbenv/versions/3/bin/ruby";
    tree.executable("rbenv", manager);
    tree.executable(
        "home/.rbenv/shims/ruby",
        "#!/bin/sh\nexec @/rbenv exec ruby",
    );
    tree.executable("home/.rbenv/versions/3/bin/ruby", "#!/bin/sh\nexit 3");
    tree.write("home/.rbenv/versions/3/lib/set.rb", "");

    let plan = user.plan("ruby");
    assert!(plan.installed.is_none());
    let variant = plan.native.unwrap().variant;
    assert!(user.shipped(&variant).contains("versions/3/lib/set.rb"));
    let wrapper = entry(&variant, "bin/ruby").unwrap();
    assert_eq!(user.run_as(wrapper, "ruby", ""), (3, None));
}

#[test]
fn without_a_workspace_programs_are_found_by_name_and_the_first_one_wins() {
    let mut user = TestUser::new();
    for program in ["home/a/tool", "home/b/tool", "home/bin/other"] {
        user.tree.executable(program, SHELL_SCRIPT);
    }
    user.has_workspace = false;
    user.with = vec!["~/a/tool".into(), "../b/tool".into()];
    let plan = user.plan("tool other");
    assert!(plan.warnings[0].starts_with("two programs are named `tool`"));
    let variant = plan.native.unwrap().variant;
    assert_eq!(user.shipped(&variant), "a/tool b/tool bin/other");
    assert!(entry(&variant, "bin/tool").is_some());
    let last_directory = variant.manifest.path_prefix.last().unwrap();
    assert!(last_directory.as_bytes().ends_with(b"home/bin"));
}

#[test]
fn script_that_is_a_link_to_a_credential_is_refused() {
    let mut user = TestUser::new();
    user.has_workspace = false;
    user.tree.touch("home", ".ssh/id_rsa");
    user.tree.link("home/run.sh", ".ssh/id_rsa");
    let planned = user.try_plan("../run.sh", ExtraFiles::default(), true);
    assert!(
        matches!(planned, Err(InferenceError::Credential(_))),
        "{planned:?}"
    );
}

#[test]
fn named_directory_is_shipped_without_credentials() {
    let mut user = TestUser::new();
    user.tree.touch("home", "models/a models/.env .ssh/config");
    user.tree.link("home/models/login", "../.ssh/config");
    user.with = vec!["~/models".into()];
    let plan = user.plan("cat");
    let shipped = user.shipped(&plan.native.unwrap().variant);
    assert_eq!(shipped, "models models/a models/login");
    let warnings = plan.warnings.join("\n");
    assert!(warnings.contains("models/.env") && warnings.contains("models/login"));

    for (path, reason) in [
        ("/", "private files"),
        ("~", "private files"),
        ("~/.ssh/config", "credential"),
        ("~/models/login", "credential"),
        (".", "working directory"),
        ("/etc/passwd", "configuration"),
        ("misspelled", "neither a program"),
    ] {
        user.with = vec![path.into()];
        let error = user
            .try_plan("cat", ExtraFiles::default(), true)
            .unwrap_err();
        assert!(error.to_string().contains(reason), "{path}: {error}");
    }
}

#[test]
fn interpreter_comes_with_its_standard_library_but_without_packages() {
    let mut user = TestUser::new();
    let tree = &user.tree;
    tree.executable("home/base/bin/python3.12", SHELL_SCRIPT);
    tree.touch("home/base/lib/python3.12", "os.py site-packages/pip.py");
    tree.write(
        "home/venv/pyvenv.cfg",
        "home = @/home/base/bin\nversion = 3.12.1",
    );
    tree.touch(
        "home/venv/lib/python3.12/site-packages",
        "used.py unused.py",
    );
    let used = tree.path("home/venv/lib/python3.12/site-packages/used.py");
    let extra = ExtraFiles {
        interpreter: Some(tree.executable("home/venv/bin/python", SHELL_SCRIPT)),
        layers: vec![LayerContents {
            name: "used".into(),
            entries: [(used.clone(), LayerEntry::Local(used.clone()))].into(),
        }],
        mounts: [used].into(),
        ..ExtraFiles::default()
    };
    user.has_workspace = false;

    let plan = user.try_plan("", extra, true).unwrap();
    assert!(plan.installed.is_none());
    let variant = plan.native.unwrap().variant;
    let expected = "base/bin/python3.12 base/lib/python3.12 base/lib/python3.12/os.py \
        venv/bin/python venv/lib/python3.12/site-packages/used.py venv/pyvenv.cfg";
    assert_eq!(user.shipped(&variant), expected);
    assert!(
        variant.manifest.path_prefix[0]
            .as_bytes()
            .ends_with(b"venv/bin")
    );
}

#[test]
fn virtual_environment_cannot_pass_off_a_file_as_its_own() {
    let mut user = TestUser::new();
    let tree = &user.tree;
    tree.touch("home/python-work", "notes plan");
    tree.write(
        "home/venv/pyvenv.cfg",
        "home = @/home\nversion = -work/notes",
    );
    tree.link("home/venv/lib64", "@/home/python-work/plan");
    let extra = ExtraFiles {
        interpreter: Some(tree.executable("home/venv/bin/python", SHELL_SCRIPT)),
        ..ExtraFiles::default()
    };
    user.has_workspace = false;

    let variant = user
        .try_plan("", extra, true)
        .unwrap()
        .native
        .unwrap()
        .variant;
    assert_eq!(
        user.shipped(&variant),
        "venv/bin/python venv/lib64 venv/pyvenv.cfg"
    );
}

#[test]
fn r_comes_with_the_users_library_for_its_version() {
    let user = TestUser::new();
    let tree = &user.tree;
    tree.link("home/bin/Rscript", "@/r/bin/Rscript");
    tree.executable("r/bin/Rscript", SHELL_SCRIPT);
    tree.write("r/lib/R/library/base/DESCRIPTION", "Version: 4.2.2\n");
    tree.touch("home/R/pc-library", "4.2/a/DESCRIPTION 4.1/b/DESCRIPTION");
    let shipped = user.shipped(&user.plan("Rscript").native.unwrap().variant);
    let expected = "R/pc-library/4.2/a R/pc-library/4.2/a/DESCRIPTION bin/Rscript";
    assert_eq!(shipped, expected);
}

#[test]
fn program_that_the_submitter_lacks_must_be_installed_on_nodes() {
    let plan = TestUser::new().plan("cat only-on-nodes ./built-by-the-task");
    assert!(plan.native.is_none());
    assert!(plan.warnings[0].starts_with("this machine lacks `only-on-nodes`"));
    assert_eq!(
        installed_names(&plan.installed.unwrap()),
        "cat only-on-nodes"
    );
}

#[test]
fn macos_ships_only_scripts() {
    let user = TestUser::new();
    user.tree.executable("home/bin/script", SHELL_SCRIPT);
    let plan = user.try_plan("script tar", ExtraFiles::default(), false);
    let plan = plan.unwrap();
    assert!(plan.native.is_none());
    let installed = plan.installed.unwrap();
    assert_eq!(installed_names(&installed), "sh tar");
    assert_eq!(user.shipped(&installed.variant), "bin/script");

    fs::write(
        user.tree.executable("home/work/sim", ""),
        b"\xcf\xfa\xed\xfe",
    )
    .unwrap();
    let error = user.try_plan("./sim", ExtraFiles::default(), false);
    assert!(matches!(error, Err(InferenceError::MachOProgram(_))));
}

#[test]
fn root_is_packed_only_for_nodes_that_need_it() {
    let mut user = TestUser::new();
    user.tree.write("root/usr/bin/bash", "bash");
    let (alike, unlike, foreign) = ((ARCH, "own"), (ARCH, "other"), ("vax", "other"));
    for (ship, node, expected) in [
        (ShipPolicy::Auto, alike, "system installed"),
        (ShipPolicy::Auto, foreign, "system installed"),
        (ShipPolicy::Never, unlike, "system installed"),
        (ShipPolicy::Auto, unlike, "system arch installed"),
        (ShipPolicy::Always, alike, "system arch installed"),
    ] {
        (user.ship, user.nodes) = (ship, vec![platform(node)]);
        let inferred = user.pack(ExtraFiles::default(), u64::MAX).unwrap();
        assert_eq!(targets(&inferred), expected, "{ship:?} {node:?}");
    }

    let portable = || ExtraFiles {
        portable: Some(PortableFiles::default()),
        ..ExtraFiles::default()
    };
    (user.ship, user.nodes) = (ShipPolicy::Auto, vec![platform(alike)]);
    assert_eq!(targets(&user.pack(portable(), 0).unwrap()), "system");
    user.nodes.push(platform(foreign));
    assert_eq!(
        targets(&user.pack(portable(), 0).unwrap()),
        "system installed"
    );
}

#[test]
fn root_is_packed_in_advance_if_an_upgrade_would_strand_the_job() {
    let mut user = TestUser::new();
    user.tree.write("root/usr/bin/bash", "bash");
    user.nodes = vec![platform((ARCH, "own"))];
    user.expects_upgrades = true;
    let pack = |user: &TestUser, bytes_max| user.pack(ExtraFiles::default(), bytes_max).unwrap();
    assert_eq!(targets(&pack(&user, u64::MAX)), "system installed");

    user.with = vec!["/usr/bin".into()];
    assert_eq!(targets(&pack(&user, u64::MAX)), "system arch");
    let too_large = pack(&user, 1);
    assert_eq!(targets(&too_large), "system");
    assert_eq!(too_large.warnings, [""; 0]);

    user.ship = ShipPolicy::Never;
    assert_eq!(targets(&pack(&user, u64::MAX)), "system");
    (user.ship, user.expects_upgrades) = (ShipPolicy::Auto, false);
    assert_eq!(targets(&pack(&user, u64::MAX)), "system");
}

#[test]
fn large_root_is_shipped_only_on_request() {
    let mut user = TestUser::new();
    user.nodes = vec![platform((ARCH, "other"))];
    let inferred = user.pack(ExtraFiles::default(), 1).unwrap();
    assert_eq!(targets(&inferred), "system installed");
    assert!(inferred.warnings[0].contains("`ship` option to `always`"));

    user.with = vec!["/usr/bin".into()];
    let error = user.pack(ExtraFiles::default(), 1).unwrap_err();
    assert!(matches!(error, InferenceError::TooLarge { .. }));

    user.ship = ShipPolicy::Always;
    let inferred = user.pack(ExtraFiles::default(), 1).unwrap();
    assert_eq!(targets(&inferred), "system arch");
}

/// A user who works in `home/work`, and has `home/bin` in `PATH`.
struct TestUser {
    tree: TestTree,
    working_directory: PathBuf,
    cache_directory: PathBuf,
    variables: Vec<(OsString, OsString)>,
    shell: UserShell,
    for_volunteers: bool,
    with: Vec<String>,
    has_workspace: bool,
    ship: ShipPolicy,
    expects_upgrades: bool,
    nodes: Vec<NodePlatform>,
}

impl TestUser {
    fn new() -> Self {
        let tree = TestTree::new();
        fs::create_dir_all(tree.path("home/work")).unwrap();
        let user = Self {
            working_directory: tree.path("home/work"),
            cache_directory: tree.path("cache"),
            variables: vec![("HOME".into(), tree.path("home").into())],
            shell: UserShell::new(&tree.root, &[]),
            for_volunteers: false,
            with: Vec::new(),
            has_workspace: true,
            ship: ShipPolicy::Auto,
            expects_upgrades: false,
            nodes: Vec::new(),
            tree,
        };
        user.with_variable("PATH", "../bin:/usr/bin:/bin")
    }

    fn with_variable(mut self, name: &str, value: &str) -> Self {
        self.variables.push((name.into(), value.into()));
        self.shell = UserShell::new(&self.working_directory, &self.variables);
        self
    }

    fn request(&self, programs: &str) -> InferenceRequest<'_> {
        let programs = programs.split_whitespace().map(|name| RequestedProgram {
            name: name.to_owned(),
            is_required: true,
        });
        InferenceRequest {
            programs: programs.collect(),
            with: &self.with,
            prefixes: Vec::new(),
            extra: ExtraFiles::default(),
            variables: &self.variables,
            shell: &self.shell,
            for_volunteers: self.for_volunteers,
            working_directory: &self.working_directory,
            has_workspace: self.has_workspace,
            ship: self.ship,
            expects_upgrades: self.expects_upgrades,
            nodes: &self.nodes,
            cache_directory: &self.cache_directory,
            on_progress: &|_| {},
        }
    }

    fn plan(&self, programs: &str) -> EnvironmentPlan {
        self.try_plan(programs, ExtraFiles::default(), true)
            .unwrap()
    }

    fn try_plan(
        &self,
        programs: &str,
        extra: ExtraFiles,
        is_linux: bool,
    ) -> Result<EnvironmentPlan, InferenceError> {
        EnvironmentPlan::new(&self.request(programs), extra, is_linux)
    }

    /// Packs `cat`, with the directory `root` in place of this machine's system.
    fn pack(
        &self,
        extra: ExtraFiles,
        bytes_max: u64,
    ) -> Result<InferredEnvironment, InferenceError> {
        let plan = self.try_plan("cat", extra, true)?;
        let root = FileSystemRoot::new(self.tree.path("root"));
        VariantPacker::new(&self.request("cat"), root, "own").pack(plan, bytes_max)
    }

    /// The variant's paths in the home directory.
    fn shipped(&self, variant: &VariantPlan) -> String {
        let home = self.tree.path("home");
        let paths = variant.layers.iter().flat_map(|it| it.entries.keys());
        let paths = paths.filter_map(|path| path.strip_prefix(&home).ok()?.to_str());
        Vec::from_iter(BTreeSet::from_iter(paths)).join(" ")
    }

    /// Returns false if the test must be skipped.
    fn compile(&self, script: &str) -> bool {
        if Command::new("cc").arg("--version").output().is_err() {
            skip_missing_prerequisite("cc is not installed");
            return false;
        }
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).current_dir(&self.tree.root);
        assert!(shell.status().unwrap().success());
        true
    }

    /// Runs a generated script, and returns its exit code and the names that it recorded.
    fn run_as(&self, script: &LayerEntry, name: &str, arguments: &str) -> (i32, Option<String>) {
        let LayerEntry::File { content, .. } = script else {
            panic!("{script:?} is not a generated file");
        };
        let script = String::from_utf8_lossy(content).replace(MISSING_PROGRAMS_FILE, "missing");
        let mut shell = Command::new("sh");
        shell.args(["-c", &script, &format!("/stubs/{name}")]);
        shell
            .args(arguments.split(' '))
            .current_dir(&self.tree.root);
        let code = shell.output().unwrap().status.code().unwrap();
        (code, fs::read_to_string(self.tree.path("missing")).ok())
    }
}

fn entry<'a>(variant: &'a VariantPlan, relative: &str) -> Option<&'a LayerEntry> {
    let path = Path::new(ENVIRONMENT_DIRECTORY).join(relative);
    variant.layers.iter().find_map(|it| it.entries.get(&path))
}

fn installed_names(plan: &InstalledPlan) -> String {
    Vec::from_iter(plan.programs.iter().map(|it| it.as_str())).join(" ")
}

fn platform((arch, fingerprint): (&str, &str)) -> NodePlatform {
    NodePlatform {
        name: "ben".to_owned(),
        arch: arch.to_owned(),
        fingerprint: Some(fingerprint.to_owned()),
    }
}

fn targets(inferred: &InferredEnvironment) -> String {
    let variants = inferred.packed.environment.variants.iter();
    let names = variants.map(|variant| match variant.target {
        EnvironmentTarget::System(_) => "system",
        EnvironmentTarget::Arch(_) => "arch",
        EnvironmentTarget::Installed(_) => "installed",
    });
    Vec::from_iter(names).join(" ")
}
