//! The settings whose value is one of a few words.

/// Reaction to an object that is replaced or deleted in the bucket during the load. Readers of the old version get an
/// error in either case.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum, serde::Deserialize, serde::Serialize,
)]
#[serde(rename_all = "lowercase")]
pub enum OnChange {
    /// Readers of the file get errors until the agent is started again.
    #[default]
    Fail,
    /// The agent lists the objects again and loads the new version as a new file.
    Restart,
}

/// Whether the model directory gets a copy of a model that `run` has loaded into memory.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum, serde::Deserialize, serde::Serialize,
)]
#[serde(rename_all = "lowercase")]
pub enum DiskCopy {
    /// If it fits. In a pod, only on a volume whose disk stays 16 % free.
    #[default]
    Auto,
    /// If it fits.
    #[serde(alias = "true", alias = "yes", alias = "1")]
    On,
    /// Never.
    #[serde(alias = "false", alias = "no", alias = "0")]
    Off,
}

/// Where requests put the name of the bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Addressing {
    /// Where the endpoint accepts it.
    Auto,
    /// In the host name.
    #[serde(alias = "virtual")]
    #[value(alias = "virtual")]
    Host,
    /// In the path.
    Path,
}

/// The lowest severity that is logged.
///
/// The aliases 0 to 3 are the values of `logLevel` in the Connector's configuration file. They come from the logging
/// library that the Connector uses (`ALOG_DEBUG` to `ALOG_ERROR` in PhotonLibOS, `common/alog.h`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    /// Details for troubleshooting.
    #[serde(alias = "0")]
    Debug,
    /// State changes that an operator needs to know.
    #[serde(alias = "1")]
    Info,
    /// Problems that ossc handles itself.
    #[serde(alias = "2")]
    Warn,
    /// Problems that ossc cannot solve.
    #[serde(alias = "3")]
    Error,
    /// Each block and each event of the gate.
    Trace,
}

/// Format of the log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Plain text.
    Human,
    /// One JSON object per line.
    Json,
}
