//! Installs further clients of Hugging Face, for the tests of `run`.
//!
//! Each has a folder in `hub-clients` of the tools, which a test puts into `PYTHONPATH`.

use anyhow::Result;

use super::wheels;

/// The oldest client in use, the last one for transformers 4, and the downloader that clients use if it is installed.
const CLIENTS: [(&str, &str); 3] =
    [("0.23", "huggingface-hub==0.23.5"), ("0.36", "huggingface-hub==0.36.2"), ("xet", "hf-xet==1.8.2")];

pub(super) fn install() -> Result<()> {
    CLIENTS.iter().try_for_each(|(folder, pin)| wheels(&format!("hub-clients/{folder}"), &[pin]).map(drop))
}
