use std::cell::Cell;
use std::error::Error as _;

use super::*;
use crate::prefix::test_tree::TestTree;

/// Receives `env create --quiet --file FILE --prefix PREFIX`.
const INSTALLER: &str = r#"#!/bin/sh
mkdir "$7" "$7/conda-meta" || exit
if [ -e @/offline ]; then echo 'no route to host' >&2; exit 1; fi
"#;

#[test]
fn specification_is_installed_once_for_each_content() {
    let tree = TestTree::new();
    let installer = tree.executable("micromamba", INSTALLER);
    let installations = Cell::new(0);
    let create = |name, content| {
        let on_start = |_: &str| installations.set(installations.get() + 1);
        let file = tree.write(name, content);
        create_with(Some(&installer), &file, &tree.path("cache"), &on_start).unwrap()
    };
    let with_pip = "dependencies:\n  - pip:\n    - -r more.txt";
    let first = create("a.yml", with_pip);
    assert_eq!(create("b.yml", with_pip), first);
    assert_eq!(installations.get(), 1);
    assert_ne!(create("a.yml", "dependencies: [jq]"), first);
    tree.write("more.txt", "rich");
    assert_ne!(create("a.yml", with_pip), first);
}

#[test]
fn failed_installation_shows_its_output_and_is_started_afresh() {
    let tree = TestTree::new();
    let installer = tree.executable("conda", INSTALLER);
    let file = tree.write("a.yml", "");
    let create = |installer| create_with(installer, &file, &tree.path("cache"), &|_| {});
    assert!(matches!(create(None), Err(CondaError::NoInstaller { .. })));

    let offline = tree.write("offline", "");
    let error = create(Some(&installer)).unwrap_err();
    let cause = error.source().unwrap().to_string();
    assert!(cause.ends_with("\n  no route to host"), "{cause}");

    fs::remove_file(offline).unwrap();
    let activation = create(Some(&installer)).unwrap();
    assert_eq!(create(None).unwrap(), activation);
}

#[test]
fn existing_environment_is_activated_once() {
    let tree = TestTree::new();
    tree.write("env/conda-meta/state", r#"{"env_vars": {"B": "state"}}"#);
    tree.write("env/etc/conda/env_vars.d/a.json", r#"{"A": "package"}"#);
    let script = "echo noise; echo run >>@/runs; export C=\"$A\n$B\" PATH=/x; false";
    tree.write("env/etc/conda/activate.d/c.sh", script);
    let activate = |path| create_with(None, &tree.path(path), &tree.path("cache"), &|_| {});

    let activation = activate("env").unwrap();
    let prefix = activation.prefix.to_str().unwrap();
    let expected = [
        ("A", "package"),
        ("B", "state"),
        ("C", "package\nstate"),
        ("CONDA_DEFAULT_ENV", prefix),
        ("CONDA_PREFIX", prefix),
    ];
    let expected = expected.map(|(name, value)| (name.to_owned(), value.to_owned()));
    assert_eq!(activation.variables, expected);
    assert_eq!(activate("env").unwrap(), activation);
    assert_eq!(fs::read_to_string(tree.path("runs")).unwrap(), "run\n");

    tree.write("env/etc/conda/activate.d/c.sh", "exit 0");
    assert!(matches!(activate("env"), Err(CondaError::Activate { .. })));
    let error = activate("env/etc").unwrap_err();
    assert!(matches!(error, CondaError::NotAnEnvironment { .. }));
}
