//! Tables of what a start does with each kind of file. They need no disk.

use std::time::{Duration, SystemTime};

use super::*;
use crate::object_path;
use crate::ready_file::{Completion, Identity, LoadedFrom};
use crate::state_dir::Records;
use crate::{DirectoryRole, Location, ObjectsFrom, StartOptions};
use ossc_base::{Digest, ETag, Layout, Polynomial, SourceId};
use ossc_sys::file::FileStat;

const EPOCH: &str = "this boot";
const SIZE: u64 = 100;
/// Checksum of each loaded file.
const CRC: u64 = 7;
/// Inode number of each loaded file.
const INODE: u64 = 1;

fn path(name: &str) -> ObjectPath {
    ObjectPath::new(name, 0).unwrap()
}

fn object(name: &str) -> Object {
    Object {
        key: format!("model/{name}"),
        name: name.to_owned(),
        size: SIZE,
        etag: ETag::new("one"),
        modified: SystemTime::UNIX_EPOCH,
        digest: None,
        polynomial: Polynomial::Xz,
        source: SourceId::default(),
    }
}

/// The ready file of a complete file.
fn record(name: &str) -> ReadyRecord {
    ReadyRecord {
        object: object(name),
        loaded_from: LoadedFrom::default(),
        name: path(name),
        layout: Layout::new(SIZE, BlockSize::MIN_AUTOMATIC).unwrap(),
        cache_epoch: EPOCH.to_owned(),
        identity: Identity { ino: INODE, born: None },
        completion: Some(Completion {
            modified: SystemTime::UNIX_EPOCH.into(),
            verified: true,
            durable: true,
        }),
        is_unlisted: false,
        is_wrong: false,
        ignores_md5: false,
        is_adopted: false,
        bits: vec![1],
        crcs: vec![CRC],
    }
}

fn known() -> VersionRecords {
    VersionRecords { current: Some(record("a")), earlier: None }
}

/// The file that [`record`] describes.
fn loaded() -> Entry {
    let stat = FileStat {
        dev: 0,
        ino: INODE,
        size: SIZE,
        allocated: SIZE,
        write_size: 4096,
        mode: 0o644,
        uid: 0,
        modified: SystemTime::UNIX_EPOCH,
        created: None,
        is_file: true,
        is_dir: false,
    };
    Entry { stat, is_ours: true, is_link: false }
}

/// The loaded file with a later modification time.
fn touched() -> Entry {
    let mut entry = loaded();
    entry.stat.modified += Duration::from_secs(1);
    entry
}

/// A file of another program.
fn foreign(size: u64) -> Entry {
    Entry { stat: FileStat { ino: INODE + 1, size, ..loaded().stat }, is_ours: false, is_link: false }
}

fn planner(scope: Scope) -> Planner<'static> {
    Planner {
        block_size: BlockSize::MIN_AUTOMATIC,
        cache_epoch: EPOCH,
        keep_edited: false,
        had_placeholders: false,
        scope,
        damaged: HashSet::new(),
        unsharded_names: HashSet::from(["model.bin".to_owned()]),
        plan: StartPlan::default(),
    }
}

fn only(names: &[&str]) -> Scope {
    Scope::Only(names.iter().copied().map(path).collect())
}

/// Everything that a plan does, in words.
fn actions(plan: &StartPlan) -> String {
    let of_file = |file: &PlannedFile| match &file.plan {
        FilePlan::Keep { record, .. } if record.is_unlisted => "keep and record",
        FilePlan::Keep { .. } => "keep",
        FilePlan::Resume { visible: true, .. } => "resume visible",
        FilePlan::New { former: None, .. } => "create",
        FilePlan::New { former: Some(former), .. } if former.belongs_to_user => "back up and replace",
        FilePlan::New { .. } => "replace",
        FilePlan::KeepEdited => "keep edited",
        other => panic!("{other:?}"),
    };
    let mut actions: Vec<_> = plan.files.iter().map(of_file).collect();
    actions.extend(
        plan.unlisted.iter().map(|file| if file.former.belongs_to_user { "back up" } else { "remove" }),
    );
    actions.extend(plan.excluded.iter().map(|_| "leave excluded"));
    actions.extend(plan.other_url_files.iter().map(|_| "leave to other URL"));
    actions.extend(plan.kept_earlier.iter().map(|_| "keep earlier record"));
    actions.extend(plan.stale_records.iter().map(|_| "drop record"));
    actions.join(", ")
}

/// [`actions`], or "compare" if the planner has returned a file and planned nothing.
fn outcome(planner: &Planner<'_>, unidentified: Option<&UnidentifiedFile>) -> String {
    unidentified.map_or("", |_| "compare").to_owned() + &actions(&planner.plan)
}

fn unlisted(visible: Option<Entry>) -> UnlistedName {
    UnlistedName { hash: path("a").hash(), name: path("a"), known: known(), visible, stays_excluded: false }
}

#[test]
fn the_mode_decides_which_unlisted_files_may_go() {
    use DirectoryRole::{Model, Staging};
    use Gating::{Gated, Ungated};

    let mut elsewhere = record("elsewhere");
    elsewhere.object.key = "other/elsewhere".to_owned();
    let by_hash = [record("old"), elsewhere].map(|record| (record.name.hash(), record)).into();
    let records = Records { by_hash, ..Records::default() };
    let tree = object_path::check(vec![object("new")], 0).unwrap();
    let location = Location {
        bucket: "bucket".to_owned(),
        prefix: "model/".to_owned(),
        url: "oss://bucket/model".to_owned(),
        endpoint: String::new(),
        needs_url: false,
    };
    for (objects_from, gating, role, scope, may_update) in [
        (ObjectsFrom::Listing, Gated, Model, only(&["old"]), true),
        (ObjectsFrom::Listing, Gated, Staging, Scope::All, false),
        (ObjectsFrom::Listing, Ungated, Model, only(&["old"]), true),
        (ObjectsFrom::Listing, Ungated, Staging, only(&[]), false),
        (ObjectsFrom::Records, Gated, Model, only(&[]), false),
        (ObjectsFrom::Records, Gated, Staging, only(&[]), false),
        (ObjectsFrom::Records, Ungated, Model, only(&[]), false),
        (ObjectsFrom::Records, Ungated, Staging, only(&[]), false),
    ] {
        let locations = vec![location.clone()];
        let options = StartOptions { gating, role, objects_from, locations, ..StartOptions::default() };
        assert_eq!(
            (options.scope(&records, &tree), options.may_update()),
            (scope, may_update),
            "{options:?}"
        );
    }
}

#[test]
fn an_unlisted_file_goes_only_if_it_is_in_scope_and_as_it_was_loaded() {
    let folder =
        Entry { stat: FileStat { is_file: false, is_dir: true, ..foreign(SIZE).stat }, ..foreign(SIZE) };
    let excluded = |visible| UnlistedName { stays_excluded: true, ..unlisted(visible) };
    let earlier = |visible| UnlistedName {
        known: VersionRecords { earlier: Some(record("a")), ..known() },
        ..unlisted(visible)
    };
    for (scope, found, expected) in [
        (Scope::All, unlisted(Some(loaded())), "remove"),
        (Scope::All, unlisted(Some(touched())), "compare"),
        (Scope::All, unlisted(Some(foreign(SIZE))), "drop record"),
        (Scope::All, unlisted(None), "drop record"),
        (Scope::All, excluded(Some(loaded())), "leave excluded"),
        (Scope::All, excluded(None), "leave excluded"),
        (only(&["a"]), unlisted(Some(loaded())), "remove"),
        (only(&["a"]), unlisted(Some(foreign(SIZE))), "compare"),
        (only(&["a"]), unlisted(Some(foreign(SIZE + 1))), "drop record"),
        (only(&["a"]), unlisted(Some(folder)), "drop record"),
        (only(&["b"]), unlisted(Some(loaded())), "leave to other URL"),
        (only(&["b"]), unlisted(None), ""),
        (only(&["b"]), excluded(Some(loaded())), "leave excluded"),
        (only(&["b"]), earlier(Some(loaded())), "leave to other URL, keep earlier record"),
        (only(&["b"]), earlier(Some(foreign(SIZE))), "leave to other URL"),
    ] {
        let case = format!("{scope:?}, {found:?}");
        let mut planner = planner(scope);
        let unidentified = planner.add_unlisted(found);
        assert_eq!(outcome(&planner, unidentified.as_ref()), expected, "{case}");
    }
}

#[test]
fn a_listed_file_is_replaced_only_if_it_is_known_to_be_another_version() {
    let intact = || Found::Intact { record: record("a"), entry: loaded() };
    let changed = |digest| Object { etag: ETag::new("two"), digest, ..object("a") };
    let with_crc = |crc| changed(Some(Digest::from_crc64(Polynomial::Xz, crc)));
    let other_kind =
        Object { polynomial: Polynomial::Nvme, ..changed(Some(Digest::from_crc64(Polynomial::Nvme, CRC))) };
    let update = ReadyRecord { object: changed(None), completion: None, ..record("a") };
    let taken_back = VersionRecords { current: Some(update), earlier: Some(record("a")) };
    for (object, known, found, expected) in [
        (object("a"), VersionRecords::default(), Found::Nothing, "create"),
        (object("a"), known(), Found::Nothing, "create"),
        (object("a"), known(), Found::Held { record: record("a"), missing: 0 }, "resume visible"),
        (object("a"), known(), Found::Unknown(touched()), "compare"),
        (object("a"), known(), intact(), "keep"),
        (object("a"), taken_back, intact(), "keep and record"),
        (changed(None), known(), intact(), "replace"),
        (with_crc(CRC), known(), intact(), "keep"),
        (with_crc(CRC + 1), known(), intact(), "replace"),
        (other_kind, known(), intact(), "compare"),
    ] {
        let case = format!("{object:?}, {known:?}, {found:?}");
        let mut planner = planner(Scope::All);
        let unidentified = planner.add_listed(path("a"), object, known, found);
        assert_eq!(outcome(&planner, unidentified.as_ref()), expected, "{case}");
    }
}

#[test]
fn a_compared_file_is_lost_only_if_a_load_has_made_it_and_nobody_has_edited_it() {
    use CompareOutcome::{EarlierVersion, Edited, Foreign, ListedObject};

    #[derive(Debug, PartialEq)]
    enum With {
        Defaults,
        KeepEdited,
        DamagedRecord,
    }

    let listed = || Some(object("a"));
    for (object, entry, compared, with, expected) in [
        (listed(), foreign(SIZE), ListedObject(Box::new(record("a"))), With::Defaults, "keep and record"),
        (listed(), touched(), EarlierVersion, With::Defaults, "replace"),
        (listed(), touched(), EarlierVersion, With::KeepEdited, "replace"),
        (listed(), touched(), Edited, With::Defaults, "back up and replace"),
        (listed(), touched(), Edited, With::KeepEdited, "keep edited"),
        (listed(), foreign(SIZE), Edited, With::Defaults, "back up and replace"),
        (listed(), foreign(SIZE), Foreign("obstacle"), With::Defaults, "obstacle"),
        (listed(), foreign(SIZE), Foreign("obstacle"), With::DamagedRecord, "replace"),
        (listed(), foreign(SIZE + 1), Foreign("obstacle"), With::DamagedRecord, "obstacle"),
        (
            listed(),
            Entry { is_ours: false, ..touched() },
            Foreign("obstacle"),
            With::DamagedRecord,
            "obstacle",
        ),
        (None, touched(), EarlierVersion, With::Defaults, "remove"),
        (None, touched(), EarlierVersion, With::KeepEdited, "remove"),
        (None, touched(), Edited, With::Defaults, "back up"),
        (None, touched(), Edited, With::KeepEdited, ""),
        (None, foreign(SIZE), Edited, With::Defaults, "drop record"),
        (None, foreign(SIZE), Edited, With::KeepEdited, "drop record"),
        (None, foreign(SIZE), Foreign("obstacle"), With::DamagedRecord, "obstacle"),
    ] {
        let case = format!("{object:?}, {entry:?}, {compared:?}, {with:?}");
        let mut planner = Planner { keep_edited: with == With::KeepEdited, ..planner(Scope::All) };
        if with == With::DamagedRecord {
            planner.damaged.insert(path("a").hash());
        }
        let block_size = planner.block_size;
        let file = UnidentifiedFile { name: path("a"), object, known: known(), entry, block_size };
        let obstacle = planner.add_compared(file, compared).err().unwrap_or_default();
        assert_eq!(obstacle.to_owned() + &actions(&planner.plan), expected, "{case}");
    }
}

#[test]
fn an_adopted_file_is_never_removed() {
    let adopted = |name| ReadyRecord { is_adopted: true, ..record(name) };
    let known = |name| VersionRecords { current: Some(adopted(name)), earlier: None };

    for (name, entry, expected) in [
        ("a", loaded(), "drop record"),
        ("a", touched(), "drop record"),
        ("model-1-of-2.bin", loaded(), "back up"),
    ] {
        let mut planner = planner(only(&[name]));
        let unidentified = planner.add_unlisted(UnlistedName {
            name: path(name),
            known: known(name),
            ..unlisted(Some(entry))
        });
        assert_eq!(outcome(&planner, unidentified.as_ref()), expected, "{name}");
    }

    let changed = Object { etag: ETag::new("two"), ..object("a") };
    let mut planner = planner(only(&["a"]));
    planner.add_listed(
        path("a"),
        changed.clone(),
        known("a"),
        Found::Intact { record: adopted("a"), entry: loaded() },
    );
    let block_size = planner.block_size;
    let file = UnidentifiedFile {
        name: path("a"),
        object: Some(changed),
        known: known("a"),
        entry: touched(),
        block_size,
    };
    planner.add_compared(file, CompareOutcome::EarlierVersion).unwrap();
    assert_eq!(actions(&planner.plan), "back up and replace, back up and replace");
}

#[test]
fn an_ungated_load_leaves_the_hidden_files_of_other_models() {
    let mut planner = planner(Scope::All);
    planner.add_unlisted(unlisted(Some(loaded())));
    let mut plan = planner.finish();
    plan.add(path("listed"), object("listed"), FilePlan::KeepEdited);
    plan.stale_records.push(path("stale").hash());
    plan.excluded.push(path("excluded"));
    let hashes = |names: &[&str]| names.iter().map(|name| path(name).hash()).collect::<Vec<_>>();
    for (gating, removed) in [
        (Gating::Gated, &["a", "listed", "stale", "other"][..]),
        (Gating::Ungated, &["a", "listed", "stale"][..]),
    ] {
        let unused = hashes(&["a", "listed", "stale", "excluded", "other"]);
        assert_eq!(plan.hidden_to_remove(gating, unused.into_iter()), hashes(removed), "{gating:?}");
    }
}

#[test]
fn files_are_planned_in_any_order_and_opened_in_that_of_the_listing() {
    let names = ["m10", "m02", "m2", "m1"];
    let mut planner = planner(Scope::All);
    for name in names {
        planner.add_listed(path(name), object(name), VersionRecords::default(), Found::Nothing);
    }
    let tree = object_path::check(names.map(object).into(), 0).unwrap();
    assert!(planner.finish().names().eq(tree.files.iter().map(|(name, _)| name)));
}
