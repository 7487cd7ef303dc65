//! Tests of downloads into directories that earlier releases have left.

use std::fs;

use nix::mount::{MsFlags, mount};

use super::super::{Gating, Location, ModelFiles, StartOptions, objects_loaded_from};
use super::scratch::{B, Kind, Mount, Scratch, blocks, fill_block, loaded, location, ready_blocks_are_right};
use ossc_base::Object;

fn download(scratch: &Scratch, bucket: &str, prefix: &str, objects: &[Object]) -> ModelFiles {
    let locations = vec![location(bucket, prefix)];
    let start = StartOptions { gating: Gating::Ungated, locations, ..StartOptions::default() };
    ModelFiles::open_with(&scratch.config, objects.to_vec(), start).unwrap()
}

#[test]
fn a_ready_file_without_a_bucket_belongs_to_its_folder_and_gets_the_bucket() {
    for (folder, prefix, is_own) in [
        ("models/q/", "models/q/", true),
        ("models/q/", "models/q", true),
        ("models/q/", "models/", false),
        ("", "", false),
    ] {
        let objects = ["a", "b"].map(|name| Object { key: format!("{folder}{name}"), ..blocks(name, 1) });
        let scratch = loaded(Kind::Disk, &objects);
        let unlisted = |bucket, prefix, objects: &[Object]| {
            let model_files = download(&scratch, bucket, prefix, objects);
            assert!(model_files.files().iter().all(|file| file.is_complete()), "nothing is fetched again");
            model_files.flush_records().unwrap();
            model_files.report().unlisted.clone()
        };
        assert_eq!(unlisted("one", prefix, &objects[..1]).len(), usize::from(is_own), "{prefix}");
        unlisted("one", folder, &objects);
        assert!(unlisted("other", folder, &[]).is_empty(), "{prefix}");
        assert_eq!(unlisted("one", folder, &objects[..1]), ["b"], "{prefix}");
    }
}

#[test]
fn a_ready_file_without_a_url_belongs_to_its_folder_but_to_no_tag() {
    let scratch = loaded(Kind::Disk, &[Object { key: "models/v10/a".to_owned(), ..blocks("a", 1) }]);
    for (location, count) in [
        (location("one", "models/v10/"), 1),
        (location("one", "models/v10/a"), 1),
        (location("one", "models/v1"), 0),
        (location("one", "models/"), 0),
        (Location { needs_url: true, ..location("one", "models/v10/") }, 0),
    ] {
        let found = objects_loaded_from(&scratch.config.model_dir, std::slice::from_ref(&location));
        assert_eq!(found.unwrap().len(), count, "{location:?}");
    }
}

#[test]
fn a_hidden_file_without_the_name_of_its_node_is_resumed() {
    let scratch = Scratch::new(Kind::Disk);
    fs::create_dir(scratch.path("")).unwrap();
    // `ModelFiles` does not know this file system to be local.
    mount(Some("ramfs"), &scratch.path(""), Some("ramfs"), MsFlags::empty(), None::<&str>).unwrap();
    let _mount = Mount(scratch.path(""));
    let objects = [blocks("a", 2)];
    let model_files = download(&scratch, "one", "models/q/", &objects);
    fill_block(&model_files.files()[0], 0);
    model_files.close(|| ()).unwrap();
    drop(model_files);
    let hidden = fs::read_dir(scratch.path(".ossc/incoming")).unwrap().next().unwrap().unwrap().path();
    assert!(hidden.extension().is_some(), "{hidden:?}");
    fs::rename(&hidden, hidden.with_extension("")).unwrap();
    let model_files = download(&scratch, "one", "models/q/", &objects);
    assert_eq!(model_files.report().resumed.bytes, B);
    assert!(ready_blocks_are_right(&model_files.files()[0]));
}
