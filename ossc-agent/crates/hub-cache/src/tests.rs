//! Tests of the links in the cache of a hub's clients.

use std::fs::{self, File};
use std::os::unix::fs::{lchown, symlink};
use std::path::Path;
use std::time::SystemTime;

use nix::sys::stat::Mode;

use super::links::{link_snapshot, link_staged, remove_broken_links, withdraw};
use super::paths::{BLOBS, LOADED, REFS, SNAPSHOTS, change, loaded_commit};
use super::reference::{Reference, set_commit};
use super::*;
use ossc_base::Object;
use ossc_base::{ETag, Polynomial, SourceId, error_chain};
use ossc_spec::{Hub, HubCache};

const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";

fn object(name: &str, version: char) -> Object {
    Object {
        key: name.to_owned(),
        name: name.to_owned(),
        size: 1,
        etag: ETag::new(&version.to_string().repeat(64)),
        modified: SystemTime::UNIX_EPOCH,
        digest: None,
        polynomial: Polynomial::Xz,
        source: SourceId::default(),
    }
}

/// A cache with the visible files of a load.
fn loaded(names: &[&str]) -> (tempfile::TempDir, HubCache) {
    let scratch = tempfile::tempdir().unwrap();
    let folder = scratch.path().join("hub/models--a--b");
    let cache = HubCache::new(Hub::HuggingFace, folder, "refs/pr/1".to_owned());
    open_model_dir(&cache).unwrap();
    for name in names {
        let path = cache.model_dir().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "x").unwrap();
    }
    (scratch, cache)
}

/// Shows the files of a load behind a gate.
fn show(cache: &HubCache, commit: &str, objects: &[Object]) -> Result<(), Error> {
    objects.iter().try_for_each(|object| link_staged(cache, object))?;
    link_snapshot(cache, commit, objects)?;
    change(cache, |folder| {
        set_commit(folder, cache, commit, Reference::Move).and_then(|()| remove_broken_links(folder))
    })
}

fn is_downloaded(cache: &HubCache, commit: &str, object: &Object) -> bool {
    Contents::read(cache, commit).has(object, None)
}

#[test]
fn a_load_looks_like_a_download() {
    let (_scratch, cache) = loaded(&["config.json", "deep/er/w"]);
    let objects = [object("config.json", 'a'), object("deep/er/w", 'b')];
    show(&cache, COMMIT, &objects).unwrap();
    let snapshot = cache.folder.join(SNAPSHOTS).join(COMMIT);
    let link = fs::read_link(snapshot.join("deep/er/w")).unwrap();
    assert_eq!(link, Path::new("../../../../blobs").join("b".repeat(64)));
    assert_eq!(fs::read_to_string(snapshot.join("deep/er/w")).unwrap(), "x");
    assert_eq!(fs::read_to_string(cache.folder.join("refs/refs/pr/1")).unwrap(), COMMIT);
    assert_eq!(cached_commit(&cache).as_deref(), Some(COMMIT));
    assert_eq!(loaded_commit(&cache).as_deref(), Some(COMMIT));
    assert!(!is_downloaded(&cache, COMMIT, &objects[0]));
}

#[test]
fn a_link_never_leads_to_another_version() {
    let (_scratch, cache) = loaded(&["a", "b"]);
    show(&cache, COMMIT, &[object("a", 'a'), object("b", 'b')]).unwrap();
    let new = [object("a", 'a'), object("b", 'c')];
    let next = COMMIT.replace('0', "1");
    withdraw(&cache, &next, &new).unwrap();
    show(&cache, &next, &new).unwrap();
    let exists = |commit: &str, name| cache.folder.join(SNAPSHOTS).join(commit).join(name).exists();
    assert!(exists(COMMIT, "a") && !exists(COMMIT, "b") && exists(&next, "a") && exists(&next, "b"));
    assert_eq!(cached_commit(&cache), Some(next));
}

#[test]
fn links_to_hidden_files_are_removed() {
    let (_scratch, cache) = loaded(&["a", "b"]);
    show(&cache, COMMIT, &[object("a", 'a'), object("b", 'b')]).unwrap();
    fs::remove_file(cache.model_dir().join("b")).unwrap();
    release_cache(&cache, None);
    let names = |folder: &str| fs::read_dir(cache.folder.join(folder)).unwrap().count();
    assert_eq!((names(BLOBS), names(&format!("{SNAPSHOTS}/{COMMIT}"))), (1, 1));
}

#[test]
fn what_a_client_has_downloaded_is_used() {
    let (_scratch, cache) = loaded(&[]);
    let (blob, wanted) = (cache.folder.join(BLOBS).join("a".repeat(64)), object("w", 'a'));
    assert!(!is_downloaded(&cache, COMMIT, &wanted));
    fs::create_dir(cache.folder.join(BLOBS)).unwrap();
    fs::write(&blob, "y").unwrap();
    assert!(is_downloaded(&cache, COMMIT, &wanted));
    show(&cache, COMMIT, &[wanted]).unwrap();
    let shown = cache.folder.join(SNAPSHOTS).join(COMMIT).join("w");
    assert_eq!(fs::read_to_string(shown).unwrap(), "y");
    assert!(fs::symlink_metadata(blob).unwrap().is_file());
}

#[test]
fn no_link_leads_out_of_the_cache() {
    let (scratch, cache) = loaded(&["a"]);
    let other = scratch.path().join("other");
    fs::create_dir(&other).unwrap();
    fs::remove_dir(cache.folder.join(SNAPSHOTS)).unwrap();
    symlink(&other, cache.folder.join(SNAPSHOTS)).unwrap();
    assert!(show(&cache, COMMIT, &[object("a", 'a')]).is_err());
    fs::remove_file(cache.folder.join(SNAPSHOTS)).unwrap();
    fs::remove_dir_all(cache.model_dir()).unwrap();
    symlink(&other, cache.model_dir()).unwrap();
    assert!(open_model_dir(&cache).is_err());
    assert_eq!(fs::read_dir(other).unwrap().count(), 0);
}

#[test]
fn a_reference_is_a_small_regular_file_with_a_commit() {
    let (scratch, cache) = loaded(&["a"]);
    let objects = [object("a", 'a')];
    let outside = scratch.path().join("outside");
    fs::write(&outside, COMMIT).unwrap();
    let plants: [&dyn Fn(&Path); 4] = [
        &|at| symlink(&outside, at).unwrap(),
        &|at| fs::write(at, "../..").unwrap(),
        &|at| nix::unistd::mkfifo(at, Mode::S_IRWXU).unwrap(),
        &|at| File::create(at).unwrap().set_len(1 << 40).unwrap(),
    ];
    show(&cache, COMMIT, &objects).unwrap();
    for plant in plants {
        for at in [cache.folder.join(REFS).join(&cache.revision), cache.folder.join(LOADED)] {
            fs::remove_file(&at).unwrap();
            plant(&at);
        }
        assert_eq!(cached_commit(&cache), None);
        assert_ne!(loaded_commit(&cache).as_deref(), Some(COMMIT));
        show(&cache, COMMIT, &objects).unwrap();
        assert_eq!(cached_commit(&cache).as_deref(), Some(COMMIT));
    }
}

#[test]
fn a_link_of_a_user_leads_only_where_the_user_may_write() {
    let scratch = tempfile::tempdir().unwrap();
    let (home, other) = (scratch.path().join("home"), scratch.path().join("other"));
    fs::create_dir(&home).unwrap();
    fs::create_dir(&other).unwrap();
    symlink(&other, home.join("hub")).unwrap();
    for path in [&home, &home.join("hub")] {
        lchown(path, Some(65534), Some(65534)).unwrap();
    }
    let folder = home.join("hub/models--a--b");
    let cache = HubCache::new(Hub::HuggingFace, folder, "main".to_owned());
    let error = error_chain(&open_model_dir(&cache).unwrap_err()).to_string();
    assert!(error.contains("may not write") && fs::read_dir(&other).unwrap().count() == 0, "{error}");
    lchown(&other, Some(65534), None).unwrap();
    open_model_dir(&cache).unwrap();
    // A link of root above the folders of the user, such as `/home`, changes nothing.
    symlink(scratch.path(), scratch.path().join("homes")).unwrap();
    fs::create_dir(home.join("of-root")).unwrap();
    let folder = scratch.path().join("homes/home/of-root/models--a--b");
    open_model_dir(&HubCache { folder, ..cache }).unwrap();
}

#[test]
fn a_model_directory_that_becomes_a_link_is_still_the_one_that_is_filled() {
    let (scratch, cache) = loaded(&[]);
    let start = ossc_modeldir::StartOptions {
        directory: Some(open_model_dir(&cache).unwrap()),
        ..ossc_modeldir::StartOptions::default()
    };
    let (moved, other) = (scratch.path().join("moved"), scratch.path().join("other"));
    fs::create_dir(&other).unwrap();
    fs::rename(cache.model_dir(), &moved).unwrap();
    symlink(&other, cache.model_dir()).unwrap();
    let config = ossc_modeldir::DirConfig { model_dir: cache.model_dir(), block_size: None };
    let model = ossc_modeldir::ModelFiles::open_with(&config, vec![object("a", 'a')], start).unwrap();
    model.publish_all().unwrap();
    assert!(moved.join("a").exists());
    assert_eq!(fs::read_dir(other).unwrap().count(), 0);
}

#[test]
fn files_that_modelscope_lists_with_one_commit_stay_apart() {
    let (_scratch, cache) = loaded(&["a", "b"]);
    let cache = HubCache::new(Hub::ModelScope, cache.folder, "master".to_owned());
    fs::write(cache.model_dir().join("b"), "y").unwrap();
    let objects = ["a", "b"].map(|name| Object { etag: ETag::new(COMMIT), ..object(name, '0') });
    show(&cache, "master", &objects).unwrap();
    let read = |name| fs::read_to_string(snapshot_dir(&cache, "master").join(name)).unwrap();
    assert_eq!(["a", "b"].map(read), ["x", "y"]);
}
