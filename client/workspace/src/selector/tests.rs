//! The verdicts that do not depend on how a job is submitted. `tests/scenarios/test_selection.py` has
//! the table for commands, job files and Python.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};

use tempfile::TempDir;

use super::*;

#[test]
fn patterns_match_as_in_git_and_as_paths() {
    let home = TestHome::with(&["project/a/b.csv", "project/[x].txt", "other/c.csv"]);
    home.link("project/linked", "../other");
    let absolute = format!("{}/other/*.csv", home.path(""));
    for (line, path, is_excluded) in [
        ("*.csv", "project/a/b.csv", true),
        ("*.csv", "other/c.csv", true),
        ("*.csv", "unlinked/c.csv", false),
        ("/b.csv", "project/a/b.csv", false),
        ("a/", "project/a/b.csv", true),
        ("./a//b.csv", "project/a/b.csv", true),
        ("a\\b.csv", "project/a/b.csv", true),
        ("a\\", "project/a/b.csv", true),
        ("[x].txt", "project/[x].txt", true),
        ("*.{csv,tsv}", "project/a/b.csv", true),
        ("\u{feff}a/b.csv\r\n", "project/a/b.csv", true),
        ("a/*.csv\n!b.csv", "project/a/b.csv", false),
        ("a/*.csv\n!/a/b.csv", "project/a/b.csv", false),
        ("../other/c.csv", "other/c.csv", true),
        ("~/other/", "other/c.csv", true),
        ("linked/c.csv", "other/c.csv", true),
        (&absolute, "other/c.csv", true),
        ("/tmp/**", "project/a/b.csv", false),
        ("m.py", "project/__pycache__/m.cpython-311.pyc", true),
        ("app.db", "project/app.db-wal", true),
        ("travel", "project/travel-journal", false),
        ("b.csv", "project/a/b.csv.swarm-conflict-2", true),
    ] {
        home.write("project/.swarmignore", line);
        let verdict = home
            .selector("project")
            .withholds_needed(&home.path(path), false);
        let expected = is_excluded.then_some(WithheldFileReason::Excluded);
        assert_eq!(verdict.unwrap(), expected, "{line:?} and {path}");
    }
}

#[test]
fn ignore_file_that_cannot_be_read_is_an_error() {
    let home = TestHome::with(&["project/a"]);
    home.link("project/.swarmignore", "missing");
    let verdict = home
        .selector("project")
        .withholds_needed(&home.path("project/a"), false);
    assert!(verdict.is_err());
}

#[test]
fn credentials_are_told_from_similar_files() {
    let is_credential_name =
        |name: &str| is_credential(&WorkspacePath::new(format!("/project/{name}")).unwrap());
    let secret = ".env .env.local prod.env key.PEM .Renviron id_rsa .ssh .config/gh/hosts.yml \
                  id_rsa.swarm-conflict-1";
    for name in secret.split(' ') {
        assert!(is_credential_name(name), "{name}");
    }
    for name in ".environment env.txt id_rsa.pub monkey hosts.yml".split(' ') {
        assert!(!is_credential_name(name), "{name}");
    }
}

#[test]
fn project_is_the_work_tree_below_the_home_directory() {
    let home = TestHome::with(&[".git/HEAD", "repo/.git/HEAD", "repo/src/a", "plain/sub/a"]);
    for (directory, project) in [
        ("repo/src", Some("repo")),
        ("plain/sub", Some("plain/sub")),
        ("", None),
        (".config", None),
        (".aws/cli", None),
    ] {
        let found = find_project(&home.path(directory), Some(&home.path("")));
        assert_eq!(found, project.map(|it| home.path(it)), "{directory}");
    }
}

#[test]
fn setting_is_private_by_its_mode_or_its_content() {
    let home = TestHome::with(&[]);
    for (text, is_private) in [
        (
            "[credential]\n\thelper = store\n[user]\n\tsigningkey = 1A2B\n",
            false,
        ),
        (
            "[credential \"https://example.org\"]\n\tuseHttpPath = true\n",
            false,
        ),
        ("password =\nuse_token: false\n", false),
        ("<password>x</password>", true),
        ("{\"user\": \"anna\", \"api-key\": \"x\"}", true),
        ("password hunter2\n", true),
        ("url = https://anna:pw@example.org\n", true),
    ] {
        home.write(".config/tool/settings", text);
        let file = home.path(".config/tool/settings");
        assert_eq!(
            is_private_file(&file, Some(&home.path(""))),
            is_private,
            "{text}"
        );
    }
    home.write(".config/tool/settings", "colour = blue\n");
    for (closed, is_private) in [(".config", false), (".config/tool", true)] {
        fs::set_permissions(
            local_path(&home.path(closed)),
            PermissionsExt::from_mode(0o700),
        )
        .unwrap();
        let file = home.path(".config/tool/settings");
        assert_eq!(
            is_private_file(&file, Some(&home.path(""))),
            is_private,
            "{closed}"
        );
    }
}

struct TestHome(TempDir);

impl TestHome {
    fn with(files: &[&str]) -> Self {
        let home = Self(tempfile::tempdir().unwrap());
        files.iter().for_each(|it| home.write(it, "text"));
        home
    }

    fn path(&self, relative: &str) -> WorkspacePath {
        let path = self.0.path().canonicalize().unwrap().join(relative);
        to_workspace_path(path.components().collect()).unwrap()
    }

    fn write(&self, relative: &str, text: &str) {
        let path = self.0.path().join(relative);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        for opened in path.ancestors().take_while(|it| *it != self.0.path()) {
            fs::set_permissions(opened, PermissionsExt::from_mode(0o755)).unwrap();
        }
    }

    fn link(&self, relative: &str, target: &str) {
        symlink(target, self.0.path().join(relative)).unwrap();
    }

    fn selector(&self, directory: &str) -> FileSelector {
        FileSelector::new(&self.path(directory), Some(&self.path("")), &[]).unwrap()
    }
}
