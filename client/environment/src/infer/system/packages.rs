//! Which packages a program needs besides its declared dependencies.
//!
//! Dependencies alone leave out much that programs use when it is installed: codecs, language data,
//! libraries for interpreters, and fonts.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::dpkg::{PackageDatabase, PackageIndex};
use crate::infer::elf::ElfFile;
use crate::infer::libraries::default_directories;
use crate::infer::paths::{FileSystemRoot, file_name, is_listed};

/// What any shell line may use. Debian's packages assume most of these without depending on them.
pub(super) const BASE_PACKAGES: &str = "base-files bash ca-certificates coreutils dash debianutils \
    diffutils findutils grep gzip hostname libc-bin ncurses-base ncurses-bin sed tar tzdata \
    util-linux";
/// Dependencies that only serve to install a package or to run it as a service.
const ADMINISTRATION_PACKAGES: &str = "adduser cdebconf debconf dpkg init-system-helpers \
    install-info libpam-runtime passwd systemd systemd-sysv ucf udev";
/// Dependencies of anything that links to OpenGL, which are larger than most programs and are only
/// loaded for rendering. Naming their directory with `--with` ships them.
const GRAPHICS_DRIVER_PACKAGES: &str =
    "libgl1-mesa-dri mesa-va-drivers mesa-vdpau-drivers mesa-vulkan-drivers";
/// Endings of the names of packages that running a program does not need.
const DEVELOPMENT_SUFFIXES: [&str; 7] = [
    "-dbg",
    "-dbgsym",
    "-dev",
    "-doc",
    "-doc-html",
    "-source",
    "-testsuite",
];
/// The directories whose children each belong to one application, most specific first.
const APPLICATION_PARENTS: [&str; 9] = [
    "/usr/local/share",
    "/usr/local/libexec",
    "/usr/local/lib64",
    "/usr/local/lib",
    "/usr/share",
    "/usr/libexec",
    "/usr/lib64",
    "/usr/lib",
    "/usr/local",
];
/// Names of directories to which unrelated packages add files.
const COMMON_DIRECTORIES: &str = "X11 aclocal appdata applications apport bash-completion \
    bfd-plugins bin binfmt.d binfmts cmake dbus-1 debug dict emacs etc fish fonts games gdb \
    glib-2.0 icons include java jvm maven-repo menu metainfo mime misc perl5 pixmaps pkgconfig \
    polkit-1 python3 sbin src systemd sysusers.d texlive texmf tmpfiles.d udev valgrind vim zsh";
/// The programs that load files from all of TeX Live.
const TEX_ENGINES: &str = "luahbtex luatex pdftex tex xetex";

/// Whether a package is left out although others depend on it.
pub(super) fn is_dispensable(database: &PackageDatabase, index: PackageIndex) -> bool {
    let name = &database.packages[index].name;
    is_listed(name, ADMINISTRATION_PACKAGES) || is_listed(name, GRAPHICS_DRIVER_PACKAGES)
}

/// The packages that make up one application with `index`: those from the same source, except for
/// the ones that are programs of their own and that `is_needed` rejects.
pub(super) fn application_packages(
    database: &PackageDatabase,
    index: PackageIndex,
    is_needed: impl Fn(PackageIndex) -> bool,
) -> Vec<PackageIndex> {
    if is_listed(&database.packages[index].name, BASE_PACKAGES) {
        return Vec::new();
    }
    let has_programs = |sibling: PackageIndex| {
        let mut parents = database.packages[sibling]
            .files
            .iter()
            .filter_map(|it| it.parent());
        parents.any(|parent| parent == Path::new("/usr/bin"))
    };
    let mut siblings = database.siblings(index);
    siblings
        .retain(|it| is_needed(*it) || !(is_for_development(database, *it) || has_programs(*it)));
    siblings
}

pub(super) fn recommended_packages(
    database: &PackageDatabase,
    index: PackageIndex,
) -> BTreeSet<PackageIndex> {
    let mut recommended = database.recommendations(index);
    // Compilers only recommend the C library's headers.
    let is_for_compilers = |it: PackageIndex| database.packages[it].name == "libc6-dev";
    recommended.retain(|it| !is_for_development(database, *it) || is_for_compilers(*it));
    recommended
}

/// The directory such as `/usr/share/tesseract-ocr` or `/usr/lib/x86_64-linux-gnu/gconv` that is or
/// contains `path`. It may also be a file.
pub(super) fn application_directory(path: &Path) -> Option<PathBuf> {
    let mut parents = APPLICATION_PARENTS.iter().map(Path::new);
    let (parent, rest) = parents.find_map(|it| Some((it, path.strip_prefix(it).ok()?)))?;
    let mut names = rest.iter();
    let mut directory = parent.join(names.next()?);
    if is_multiarch_directory(&directory) {
        directory.push(names.next()?);
    }
    Some(directory)
}

/// The places where a program that no package owns may keep its files.
pub(super) fn likely_directories(root: &FileSystemRoot, program: &Path) -> Vec<PathBuf> {
    let name = file_name(program);
    let mut directories = Vec::from_iter(directories_named(name));
    directories.extend(application_directory(program));
    let is_binary = root.metadata(program).is_some_and(|it| it.is_file())
        && ElfFile::read(&root.local(program)).is_some();
    if is_binary && program.starts_with("/usr/local/bin") {
        // The name of a data directory cannot be guessed, as with `ghostscript` for `gs`.
        directories.extend(root.children(Path::new("/usr/local/share")));
        let parents = ["/usr/local/lib", "/usr/local/libexec"].map(Path::new);
        let candidates = parents.iter().flat_map(|it| root.children(it));
        directories.extend(candidates.filter(|it| {
            root.is_directory(it) && file_name(it).to_ascii_lowercase().contains(name)
        }));
    }
    directories
}

/// The directories with the libraries for an interpreter, to which unrelated packages add files.
pub(super) fn interpreter_directories(name: &str, has_python_packages: bool) -> Vec<PathBuf> {
    if name.starts_with("python") && has_python_packages {
        vec!["/usr/lib/python3".into()]
    } else if name.starts_with("perl") {
        let native = default_directories().into_iter().map(|it| it.join("perl5"));
        native.chain(directories_named("perl5")).collect()
    } else if is_listed(name, TEX_ENGINES) {
        ["texlive", "texmf"]
            .into_iter()
            .flat_map(directories_named)
            .collect()
    } else {
        Vec::new()
    }
}

/// Whether other files in an application's directory are likely to be plug-ins for it.
pub(super) fn is_private_directory(directory: &Path) -> bool {
    !is_listed(file_name(directory), COMMON_DIRECTORIES)
}

/// Whether the name is like `x86_64-linux-gnu`.
pub(super) fn is_multiarch_directory(directory: &Path) -> bool {
    file_name(directory).contains("-linux-")
}

fn directories_named(name: &str) -> impl Iterator<Item = PathBuf> {
    APPLICATION_PARENTS
        .iter()
        .map(move |parent| Path::new(parent).join(name))
}

fn is_for_development(database: &PackageDatabase, index: PackageIndex) -> bool {
    let name = &database.packages[index].name;
    DEVELOPMENT_SUFFIXES.iter().any(|it| name.ends_with(it))
}
