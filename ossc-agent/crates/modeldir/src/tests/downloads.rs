//! Tests of downloads into directories that earlier releases have left.

use std::fs;

use nix::mount::{MsFlags, mount};

use super::super::{Location, StartOptions, Store};
use super::scratch::{B, Kind, Mount, Scratch, blocks, fill_block, loaded, ready_blocks_are_right};
use ossc_base::Object;

fn download(scratch: &Scratch, bucket: &str, prefix: &str, objects: &[Object]) -> Store {
    let locations = vec![Location { bucket: bucket.to_owned(), prefix: prefix.to_owned() }];
    let start = StartOptions { is_download: true, locations, ..StartOptions::default() };
    Store::open_with(&scratch.config, objects.to_vec(), start).unwrap()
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
            let store = download(&scratch, bucket, prefix, objects);
            assert!(store.files().iter().all(|file| file.is_complete()), "nothing is fetched again");
            store.flush_records().unwrap();
            store.report().unlisted.clone()
        };
        assert_eq!(unlisted("one", prefix, &objects[..1]).len(), usize::from(is_own), "{prefix}");
        unlisted("one", folder, &objects);
        assert!(unlisted("other", folder, &[]).is_empty(), "{prefix}");
        assert_eq!(unlisted("one", folder, &objects[..1]), ["b"], "{prefix}");
    }
}

#[test]
fn a_hidden_file_without_the_name_of_its_node_is_resumed() {
    let scratch = Scratch::new(Kind::Disk);
    fs::create_dir(scratch.path("")).unwrap();
    // The store does not know this file system to be local.
    mount(Some("ramfs"), &scratch.path(""), Some("ramfs"), MsFlags::empty(), None::<&str>).unwrap();
    let _mount = Mount(scratch.path(""));
    let objects = [blocks("a", 2)];
    let store = download(&scratch, "one", "models/q/", &objects);
    fill_block(&store.files()[0], 0);
    store.close(|| ()).unwrap();
    drop(store);
    let hidden = fs::read_dir(scratch.path(".ossc/incoming")).unwrap().next().unwrap().unwrap().path();
    assert!(hidden.extension().is_some(), "{hidden:?}");
    fs::rename(&hidden, hidden.with_extension("")).unwrap();
    let store = download(&scratch, "one", "models/q/", &objects);
    assert_eq!(store.report().resumed.bytes, B);
    assert!(ready_blocks_are_right(&store.files()[0]));
}
