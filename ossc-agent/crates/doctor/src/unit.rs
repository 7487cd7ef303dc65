//! Runs `ossc-agent doctor` with the settings and privileges of a systemd unit.
//!
//! The doctor checks whether ossc can work on this machine. The result depends on the environment and the privileges,
//! which differ between a user's shell and a service.
//!
//! So for `doctor --unit`, [`run_as`] writes a copy of the unit in which the doctor replaces the unit's usual command.
//! systemd then starts the copy. The copy exists in /run until the doctor exits. The unit itself is neither changed nor
//! stopped.

use std::path::PathBuf;
use std::process::{self, Command};
use std::{fs, io};

/// The folder for systemd units that exist only until the next reboot (systemd.unit(5)).
const RUNTIME_UNITS: &str = "/run/systemd/system";

/// Runs the doctor as this unit, with these arguments. Returns what the doctor printed, and whether it succeeded, which
/// means that no check failed.
///
/// # Errors
/// There is no such unit, or systemd cannot start its copy.
pub fn run_as(unit: &str, arguments: &str) -> io::Result<(String, bool)> {
    let unit_text = Command::new("systemctl").args(["cat", "--", unit]).output()?;
    if !unit_text.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&unit_text.stderr).trim().to_owned()));
    }

    let name = copy_name(unit);
    let unit_file = PathBuf::from(RUNTIME_UNITS).join(&name);
    let report_file = PathBuf::from("/run").join(&name);
    let settings = String::from_utf8_lossy(&unit_text.stdout);
    let copy = copy_of(&settings, arguments, &report_file.display().to_string())
        .ok_or_else(|| io::Error::other(format!("{unit} has no ExecStart=")))?;

    fs::create_dir_all(RUNTIME_UNITS)?;
    fs::write(&unit_file, copy)?;
    let started = Command::new("systemctl").args(["start", "--quiet", "--", &name]).output();

    // Remove both files before checking `started`, so that an error leaves nothing behind. If the copy did not run,
    // the report's file does not exist. So a failure to read or remove that file is ignored.
    fs::remove_file(&unit_file)?;
    let report = fs::read_to_string(&report_file).unwrap_or_default();
    fs::remove_file(&report_file).ok();

    let started = started?;
    if report.is_empty() {
        let reason = String::from_utf8_lossy(&started.stderr).trim().to_owned();
        return Err(io::Error::other(format!("{reason} (journalctl --unit={name})")));
    }
    Ok((report, started.status.success()))
}

/// Returns a name for the copy. If the unit's name has the form `NAME@INSTANCE`, the copy's name has the same
/// instance, because the unit's settings may refer to it as `%i`.
fn copy_name(unit: &str) -> String {
    let unit = unit.trim_suffix(".service");
    let instance = unit.split_once('@').map(|(_, instance)| format!("@{instance}")).unwrap_or_default();
    format!("ossc-doctor-{}{instance}.service", process::id())
}

/// Returns the unit's settings, changed to run the doctor instead of the agent. Returns `None` if the unit starts no
/// program.
fn copy_of(settings: &str, arguments: &str, output: &str) -> Option<String> {
    // Find the unit's command. First join the lines that end in a backslash. Then take the last `ExecStart=`. An empty
    // `ExecStart=` cancels all earlier commands, so the unit then has no command.
    let settings = settings.replace("\\\n", " ");
    let mut commands = settings.lines().filter_map(|line| line.strip_prefix("ExecStart="));
    let command = commands.next_back().filter(|command| !command.is_empty())?;
    let (program, flags) = command.split_once(' ').unwrap_or((command, ""));

    // The doctor refuses a repeated flag, such as an `--offline` that the unit has too.
    let is_new = |argument: &&str| !flags.split_whitespace().any(|flag| flag == *argument);
    let arguments = arguments.split(' ').filter(is_new).collect::<Vec<_>>().join(" ");

    // Append settings that override the unit's own. The copy runs once, writes its report to `output`, and is forgotten
    // by systemd even if it fails (`CollectMode`). The empty `ExecStart=` cancels the original command.
    Some(format!(
        "{settings}\n[Unit]\nCollectMode=inactive-or-failed\n[Service]\nType=oneshot\nRestart=no\nStandardOutput=file:{output}\n\
         ExecStart=\nExecStart={program} doctor {arguments} {flags}\n"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_doctor_gets_the_flags_of_the_last_command() {
        let settings = "# /usr/lib/a.service\n[Service]\nExecStart=/usr/bin/ossc-agent\nUMask=0022\n\n# drop-in\n[Service]\n\
            ExecStart=\nExecStart=/usr/bin/ossc-agent --config \\\n/etc/%i.json\n";
        let copy = copy_of(settings, "--measure=0", "/run/o").unwrap();
        assert!(copy.ends_with(
            "ExecStart=\nExecStart=/usr/bin/ossc-agent doctor --measure=0 --config  /etc/%i.json\n"
        ));
        assert!(copy.contains("UMask=0022") && copy.contains("StandardOutput=file:/run/o\n"), "{copy}");
        for none in ["", "[Service]\n", "ExecStart=/bin/true\nExecStart=\n"] {
            assert_eq!(copy_of(none, "", ""), None, "{none}");
        }
    }

    #[test]
    fn a_flag_of_the_unit_is_not_repeated() {
        let copy = copy_of("ExecStart=/a --offline\n", "--offline --measure=0", "/run/o").unwrap();
        assert!(copy.ends_with("ExecStart=/a doctor --measure=0 --offline\n"), "{copy}");
    }

    #[test]
    fn the_copy_is_an_instance_if_the_unit_is_one() {
        let pid = process::id();
        assert_eq!(copy_name("ossc-agent"), format!("ossc-doctor-{pid}.service"));
        assert_eq!(copy_name("ossc-agent@qwen3.service"), format!("ossc-doctor-{pid}@qwen3.service"));
    }
}
