//! Tests of the two layouts in which ModelScope's clients keep a model.

use std::fs;
use std::path::Path;

use anyhow::ensure;
use e2e::agent::AgentCommand;
use e2e::python;
use e2e::test_node::TestNode;
use oss_server::{Dialect, Object};

use crate::download::expect;
use crate::hub::cache::{model, refusal, shell, verify};
use crate::hub::{home, load, site_with};

/// Reads the index as the client before 1.38 does, prints its paths, and writes it as that client does.
const REWRITE_INDEX: &str = "
import pickle, sys
index = pickle.load(open(sys.argv[1], 'rb'))
assert all(list(entry) == ['Path', 'Revision'] and len(entry['Revision']) == 40 for entry in index)
print(*sorted(entry['Path'] for entry in index))
pickle.dump(index, open(sys.argv[1], 'wb'))
";

fn agent(site: &TestNode) -> AgentCommand {
    site.agent().env_remove("MODEL_DIR").env("HOME", home(site))
}

/// Checks that a folder has the files themselves, and no link.
fn check_files(site: &TestNode, folder: &Path) -> anyhow::Result<()> {
    verify(site, folder)?;
    shell(r#"test -z "$(find "$0" -type l -o -type f -links +1)""#, &home(site)).map(drop)
}

#[test]
fn a_snapshot_has_the_files_of_the_latest_commit() -> anyhow::Result<()> {
    let site = site_with(Dialect::ModelScope, model())?;
    let snapshot = home(&site).join(".cache/modelscope/models/org--name/snapshots/master");
    load(&site, &agent(&site))?;
    check_files(&site, &snapshot)?;
    site.origin().server().put("config.json", Object::synthetic(1, 800));
    let _refused = site.origin().server().faults().add(refusal("model.safetensors"));
    load(&site, &agent(&site))?;
    ensure!(fs::symlink_metadata(snapshot.join("config.json"))?.len() == 800, "the earlier version");
    Ok(())
}

#[test]
fn an_edited_file_stays_beside_its_new_version() -> anyhow::Result<()> {
    let site = site_with(Dialect::ModelScope, model())?;
    let snapshot = home(&site).join(".cache/modelscope/models/org--name/snapshots/master");
    load(&site, &agent(&site))?;
    // Editors write into the file, or replace it.
    shell(
        r#"cd "$0"; printf one >config.json; rm tokenizer/merges.txt; printf two >tokenizer/merges.txt"#,
        &snapshot,
    )?;

    for name in ["config.json", "tokenizer/merges.txt", "model.safetensors"] {
        site.origin().server().put(name, Object::synthetic(1, 800));
    }
    load(&site, &agent(&site))?;
    let kept = shell(r#"cd "$0"; cat *.edited-* */*.edited-*"#, &snapshot)?;
    ensure!(kept == "onetwo", "{kept}");
    ensure!(fs::metadata(snapshot.join("config.json"))?.len() == 800, "the earlier version");
    Ok(())
}

#[test]
fn a_client_before_1_38_finds_the_model_in_its_own_layout() -> anyhow::Result<()> {
    let site = site_with(Dialect::ModelScope, model())?;
    let installed = site.scratch_dir().join("lib/python3.12/site-packages/modelscope-1.37.1.dist-info");
    fs::create_dir_all(installed)?;
    let path = format!("{}/bin:/usr/bin", site.scratch_dir().display());
    load(&site, &agent(&site).env("PATH", path))?;
    let folder = home(&site).join(".cache/modelscope/hub/models/org/name");
    check_files(&site, &folder)?;
    let listed = python::reader()?.args(["-c", REWRITE_INDEX]).arg(folder.join(".msc")).output()?;
    expect(&listed, 0)?;
    ensure!(listed.stdout == b"config.json model.safetensors tokenizer/merges.txt\n", "{listed:?}");
    // Now it is a model that the client has downloaded and its user has edited. Later clients use this folder, too.
    shell(r#"cd "$0"; rm -r ossc .ossc-commit; printf edited > config.json"#, &folder)?;
    let _refused = site.origin().server().faults().add(refusal("*.*"));
    load(&site, &agent(&site))?;
    ensure!(fs::read_to_string(folder.join("config.json"))? == "edited", "the edit is gone");
    Ok(())
}
