//! Takes signed URLs out of the process list, where each user could read them.
//!
//! The program executes itself again, with the URLs in a variable. The processes that it starts of itself inherit both forms.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use ossc_sys::start_state;

/// A JSON list of the whole arguments. It is one of the secret variables of Azure.
const VARIABLE: &str = "OSSC_SIGNED_URLS";

/// The argument without its query, if that has a SAS.
fn hidden(word: &str) -> Option<OsString> {
    word.split_once('?')
        .filter(|(_, query)| query.contains("sig="))
        .map(|(url, _)| format!("{url}?***").into())
}

/// Returns if no argument has a SAS, or if the program cannot be executed.
pub(super) fn hide() {
    let (mut arguments, mut signed) = (Vec::new(), Vec::new());
    for word in std::env::args_os() {
        let shown =
            word.to_str().and_then(hidden).inspect(|_| signed.push(word.to_string_lossy().into_owned()));
        arguments.push(shown.unwrap_or(word));
    }
    if let (false, Ok(program), [name, rest @ ..]) =
        (signed.is_empty(), std::env::current_exe(), &arguments[..])
    {
        let mut again = Command::new(program);
        again.arg0(name).args(rest).env(VARIABLE, serde_json::Value::from(signed).to_string());
        drop(start_state::restore(&mut again).exec());
    }
}

/// The arguments with the URLs that [`hide`] has taken out.
pub(super) fn restore(mut arguments: Vec<OsString>) -> Vec<OsString> {
    let signed: Vec<String> =
        serde_json::from_str(&std::env::var(VARIABLE).unwrap_or_default()).unwrap_or_default();
    for word in signed {
        if let Some(place) = arguments.iter_mut().find(|shown| Some(&**shown) == hidden(&word).as_ref()) {
            *place = word.into();
        }
    }
    arguments
}
