//! Images in files and directories.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use serde_json::{Value, json};
use swarm_protocol::Hash;
use tar::EntryType;

use crate::images::TarEntry::{self, File, HardLink, Program, Symlink};
use crate::images::{TestLayout, blob_path, config, gzip, header, marker_layer, tar};
use crate::support::{TestUser, assert_error, has_programs, run};

#[tokio::test]
async fn a_layout_gives_the_unchanged_layers_of_the_wanted_architectures() {
    let user = TestUser::new();
    let mut layout = TestLayout::default();
    let index = layout.add_multi_architecture_image();
    layout.tag(&[("sim:2", &index), ("sim:latest", &index)]);
    layout.write_directory(&user, "layout");
    user.write("plain.tar", layout.archive());
    user.write("image.tar.gz", gzip(&layout.archive()));
    user.write(
        "image.tar.zst",
        zstd::encode_all(&*layout.archive(), 1).unwrap(),
    );

    for name in ["layout", "plain.tar", "image.tar.gz", "image.tar.zst"] {
        let _ = fs::remove_dir_all(user.path("cache"));
        let image = user.pull(name, &["aarch64", "riscv64"]).await.unwrap();
        assert_eq!(image.digest, index["digest"]);
        assert_eq!(Vec::from_iter(image.platforms.keys()), ["aarch64"]);
        let platform = &image.platforms["aarch64"];
        let expected = gzip(&marker_layer("arm64"));
        assert_eq!(fs::read(&platform.layers[0].file).unwrap(), expected);
        assert_eq!(platform.layers[0].blob.hash, Hash::of(&expected));
        assert_eq!(platform.variables[1], ("MODE".into(), "a=b".into()));
    }
    let other = user.pull("layout", &["riscv64"]).await;
    assert_error(
        other,
        "it is for aarch64, x86_64, but the nodes are riscv64",
    );
}

#[tokio::test]
async fn a_saved_image_may_store_a_repeated_layer_as_a_link() {
    let user = TestUser::new();
    let layers = [marker_layer("a"), marker_layer("a")];
    let entries = [
        ("1/layer.tar", File(&layers[0])),
        ("2/layer.tar", Symlink("../1/layer.tar")),
    ];
    let names = ["1/layer.tar", "2/layer.tar"];
    user.write("saved.tar", saved_image(&layers, &names, &entries));

    let image = user.pull("saved.tar", &["x86_64"]).await.unwrap();

    let hashes = image.platforms["x86_64"]
        .layers
        .iter()
        .map(|it| it.blob.hash);
    assert_eq!(Vec::from_iter(hashes), layers.map(|it| Hash::of(&it)));
}

#[tokio::test]
async fn the_archives_of_skopeo_are_read() {
    if !has_programs(&["skopeo"]) {
        return;
    }
    let user = TestUser::new();
    single_image(&[marker_layer("a")], |_| {}).write_directory(&user, "layout");
    for target in ["docker-archive:saved.tar:sim:2", "oci-archive:oci.tar"] {
        let arguments = ["--insecure-policy", "copy", "oci:layout", target];
        let mut command = Command::new("skopeo");
        run(command.args(arguments).current_dir(user.path("")));
        let name = target.split(':').nth(1).unwrap();
        let image = user.pull(name, &["x86_64"]).await.unwrap();
        assert_eq!(image.platforms["x86_64"].layers.len(), 1);
    }
}

#[tokio::test]
async fn a_file_with_several_images_is_refused() {
    let user = TestUser::new();
    let mut layout = TestLayout::default();
    let [one, two] = ["1", "2"].map(|it| layout.add_image("amd64", &[marker_layer(it)]));
    layout.tag(&[("sim:1", &one), ("sim:2", &two)]);
    user.write("oci.tar", layout.archive());
    let manifest = json!([
        {"Config": "1.json", "RepoTags": ["sim:1"]},
        {"Config": "2.json", "RepoTags": ["sim:2"]},
    ]);
    let manifest = manifest.to_string();
    user.write(
        "saved.tar",
        tar(&[("manifest.json", File(manifest.as_bytes()))]),
    );

    for name in ["oci.tar", "saved.tar"] {
        user.assert_refused(name, "several images: `sim:1`, `sim:2`")
            .await;
    }
}

#[tokio::test]
async fn a_root_file_system_has_the_architecture_of_its_shell_and_is_read_again_if_it_changes() {
    let user = TestUser::new();
    for (machine, architecture) in [(183, "aarch64"), (62, "x86_64")] {
        let elf = [&b"\x7fELF\x02\x01"[..], &[0; 12], &[machine, 0]].concat();
        let root = tar(&[
            ("./bin", Symlink("usr/bin")),
            ("./usr/bin/busybox", Program(&elf)),
            ("./usr/bin/sh", HardLink("./usr/bin/busybox")),
            ("./manifest.json", File(b"{}")),
        ]);
        let root = [root, vec![0; usize::from(machine)]].concat();
        user.write("root.tar", &root);

        let image = user.pull("root.tar", &["aarch64", "x86_64"]).await.unwrap();

        let platform = &image.platforms[architecture];
        assert_eq!(platform.layers[0].blob.hash, Hash::of(&root));
        assert!(platform.has_sh && !platform.has_bash);
    }
}

#[tokio::test]
async fn shells_are_found_through_links_and_hidden_by_whiteouts() {
    let tools = [
        "opt/bin/bash",
        "usr/bin/cat",
        "usr/bin/sleep",
        "usr/bin/env",
        "usr/bin/find",
    ];
    let mut base = tools.map(|path| (path, Program(b""))).to_vec();
    base.extend([
        ("bin", Symlink("/usr/bin")),
        ("usr/bin/sh", Symlink("../../opt/bin/bash")),
    ]);
    let cases: [(&[(&str, TarEntry<'_>)], _); 6] = [
        (&[], (true, true)),
        (&[("bin/.wh.find", File(b""))], (false, true)),
        (&[(".wh.opt", File(b""))], (false, false)),
        (&[("opt/bin/bash", File(b""))], (false, false)),
        (&[("usr/bin/sh", Symlink("sh"))], (true, false)),
        (
            &[
                ("opt/bin/bash", Program(b"")),
                ("opt/.wh..wh..opq", File(b"")),
            ],
            (true, true),
        ),
    ];
    for (index, (upper, expected)) in cases.into_iter().enumerate() {
        let user = TestUser::new();
        single_image(&[tar(&base), tar(upper)], |_| {}).write_directory(&user, "layout");
        let image = user.pull("layout", &["x86_64"]).await.unwrap();
        let platform = &image.platforms["x86_64"];
        assert_eq!((platform.has_bash, platform.has_sh), expected, "{index}");
    }
}

#[tokio::test]
async fn an_image_cannot_make_the_client_read_other_files() {
    let user = TestUser::new();
    let layers = [marker_layer("private")];
    let private = user.write("private.tar", &layers[0]);
    let absolute = private.to_str().unwrap();
    for (name, target) in [
        ("../private.tar", ""),
        (absolute, ""),
        ("layer.tar", "../private.tar"),
        ("layer.tar", absolute),
    ] {
        let image = saved_image(&layers, &[name], &[("layer.tar", Symlink(target))]);
        user.write("images/saved.tar", image);
        user.assert_refused("images/saved.tar", "leads out of the image")
            .await;
    }

    let mut layout = single_image(&layers, |_| {});
    let blob = blob_path(&gzip(&layers[0]));
    let outside = user.write("private.tar.gz", layout.files.remove(&blob).unwrap());
    layout.write_directory(&user, "linked");
    symlink(outside, user.path("linked").join(blob)).unwrap();
    user.assert_refused("linked", "leads out of the image")
        .await;

    let edit = |it: &mut Value| it["layers"][0]["digest"] = json!("sha256:../../../private.tar");
    single_image(&layers, edit).write_directory(&user, "layout");
    user.assert_refused("layout", "not a SHA-256 digest").await;
    assert!(!user.path("cache").exists());
}

#[tokio::test]
async fn damaged_and_foreign_layers_are_refused() {
    let user = TestUser::new();
    let (layers, forged) = ([marker_layer("real")], marker_layer("forged"));
    let mut layout = single_image(&layers, |_| {});
    layout
        .files
        .insert(blob_path(&gzip(&layers[0])), gzip(&forged));
    user.write("oci.tar", layout.archive());
    user.write(
        "saved.tar",
        saved_image(&layers, &["1"], &[("1", File(&forged))]),
    );
    for name in ["oci.tar", "saved.tar"] {
        user.assert_refused(name, "a layer does not match its digest")
            .await;
    }

    let edit = |it: &mut Value| it["layers"][0]["urls"] = json!(["http://169.254.169.254/"]);
    user.write("foreign.tar", single_image(&layers, edit).archive());
    user.assert_refused("foreign.tar", "outside the image")
        .await;
}

#[tokio::test]
async fn hostile_layers_are_refused() {
    let huge = |kind| header("x", kind, 1 << 35).as_bytes().to_vec();
    let long_name = [huge(EntryType::GNULongName), vec![b'a'; 2 << 20]].concat();
    let truncated = tar(&[("x", File(&[1; 2000]))])[..1500].to_vec();
    for (layer, expected) in [
        (tar(&[("a/../../x", File(b""))]), "leads out of the image"),
        (tar(&[("x", HardLink("../etc/shadow"))]), "leads out of"),
        (huge(EntryType::Regular), "unpacked size in bytes exceeds"),
        (long_name, "a tar header exceeds"),
        (truncated, "invalid or truncated"),
    ] {
        let user = TestUser::new();
        user.write("image.tar", single_image(&[layer], |_| {}).archive());
        user.assert_refused("image.tar", expected).await;
    }
}

#[tokio::test]
async fn other_files_are_not_mistaken_for_images() {
    let user = TestUser::new();
    user.write("data.tar", marker_layer("a"));
    user.write("Dockerfile", "FROM debian\n".repeat(100));
    user.write("root.tar.xz", b"\xfd7zXZ\0");
    for (name, expected) in [
        ("data.tar", "neither a manifest nor any program"),
        ("Dockerfile", "a tar archive is invalid"),
        ("root.tar.xz", "compressed with xz"),
        (".", "no file `oci-layout`"),
        ("python:3.13", "no such file"),
        ("docker://Python", "is not of the form"),
    ] {
        user.assert_refused(name, expected).await;
    }
}

fn single_image(layers: &[Vec<u8>], edit_manifest: impl FnOnce(&mut Value)) -> TestLayout {
    let mut layout = TestLayout::default();
    let image = layout.add_edited_image("amd64", layers, edit_manifest);
    layout.tag(&[("latest", &image)]);
    layout
}

/// An archive in the old format of `docker save`, whose manifest expects `layers` at `names`.
fn saved_image(layers: &[Vec<u8>], names: &[&str], entries: &[(&str, TarEntry<'_>)]) -> Vec<u8> {
    let config = config("amd64", layers);
    let manifest = json!([{"Config": "c.json", "RepoTags": null, "Layers": names}]).to_string();
    let documents = [
        ("c.json", File(&config)),
        ("manifest.json", File(manifest.as_bytes())),
    ];
    tar(&[entries, &documents].concat())
}
