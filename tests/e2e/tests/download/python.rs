//! Tests of the Python wheel: its program and its functions, after an installation by pip.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;
use e2e::agent::{Build, exit};
use e2e::origin::Origin;
use e2e::scratch::{Scratch, run};
use e2e::{python, user};
use oss_server::{Config, Fault, Object, Operation, Rule};

use super::{expect, model, verify};

/// Packs the agent under test as a wheel, and installs that into a new environment.
fn install(scratch: &Path) -> anyhow::Result<PathBuf> {
    let packaging = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../packaging");
    // Debug information would take a minute to pack.
    let small = scratch.join("ossc-agent");
    run(Command::new("strip").arg("-o").args([&small, &Build::UnderTest.binary()?]))?;
    let mut pack = Command::new(python::interpreter()?);
    pack.arg(packaging.join("python/wheel.py")).arg(small).args(["0.1.0", "0"]);
    let wheel =
        pack.arg(scratch).arg(std::env::consts::ARCH).arg(packaging.join("../LICENSE-MIT")).output()?;
    ensure!(wheel.status.success(), "{wheel:?}");
    let wheel = String::from_utf8(wheel.stdout)?;
    let venv = scratch.join("venv");
    run(Command::new(python::interpreter()?).args(["-m", "venv", "--without-pip"]).arg(&venv))?;
    let mut pip = Command::new(python::interpreter()?);
    pip.args(["-m", "pip", "--python"]).arg(&venv).args(["install", "--no-index", wheel.trim()]);
    run(&mut pip).map(|()| venv)
}

#[test]
fn pip_installs_the_program_and_the_functions_slow() -> anyhow::Result<()> {
    let origin = Origin::start(Config::default(), model())?;
    let scratch = Scratch::directory()?;
    let venv = install(scratch.path())?;
    let program = venv.join("bin/ossc-agent");
    ensure!(fs::metadata(&program)?.permissions().mode() & 0o111 == 0o111);
    for (start, folder) in
        [(vec![program], "one"), (vec![venv.join("bin/python"), "-m".into(), "ossc_agent".into()], "two")]
    {
        let dir = scratch.path().join(folder);
        let mut download = Command::new(&start[0]);
        download.args(&start[1..]).env_clear().envs(origin.environment());
        expect(&download.args(["download", &origin.path()]).arg(&dir).output()?, exit::OK)?;
        verify(&origin, &dir)?;
    }

    let server = origin.server();
    for name in ["small/config.json", "stalled/config.json", "stalled/never.bin", "failing/broken.bin"] {
        server.put(name, Object::bytes(name));
    }
    for name in ["onnx/model.onnx", "checkpoint-500/model.safetensors", "optimizer.pt", "model.safetensors"] {
        let key = format!("trained/{name}");
        server.put(&key, Object::bytes(key.clone()));
    }
    for name in ["released/config.json", "split/m-00001-of-00002.gguf", "split/m-00002-of-00002.gguf"] {
        server.put(name, Object::bytes(name));
    }
    for name in ["archived/model.safetensors", "archived/checkpoint-1/broken.bin"] {
        server.put(name, Object::bytes(name));
    }
    let on_get = |fault, key| server.faults().add(Rule::new(fault).operation(Operation::Get).key(key));
    on_get(Fault::Stall { after: None, time: None }, "*never.bin");
    on_get(Fault::Error { status: 403, code: "AccessDenied".into() }, "*broken.bin");
    let home = scratch.path().join("home");
    fs::create_dir(&home)?;
    chown(&home, Some(user::ID), Some(user::ID))?;
    let directories = [python::directories(), vec![scratch.path().into()]].concat();
    let mut tests = user::command_with(venv.join("bin/python"), &directories)?;
    tests.args(["-c", include_str!("python.py")]).env_clear().envs(origin.environment());
    expect(&tests.env("HOME", &home).env("MODEL_URL", origin.path()).current_dir(&home).output()?, exit::OK)?;
    verify(&origin, &home.join("model"))
}
