//! A summary of what the eBPF probes can and cannot observe on this machine.
//!
//! Some probes need kernel features that a machine may lack, and ossc then runs without them. The log,
//! `ossc-agent status` and `ossc-agent doctor` show what is missing.

/// Result of attaching the probes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProbeSummary {
    /// Kernel names of the tracepoints that have a program, such as `syscalls:sys_exit_openat`.
    pub attached: Vec<String>,
    /// Features that this machine lacks.
    pub missing: Vec<MissingFeature>,
    /// Probes that were not tried, because they need one of the missing features.
    pub untried: Vec<MissingFeature>,
}

/// A feature that this machine lacks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingFeature {
    /// The probe or kernel feature.
    pub feature: String,
    /// Why the feature is missing, with advice if the user can do something about it.
    pub reason: String,
    /// What the agent cannot observe without it.
    pub consequence: &'static str,
}

impl ProbeSummary {
    /// Logs that the probes are attached. Call this method after all files have been registered with the probes.
    pub fn log(&self) {
        let probes = self.attached.len();
        let missing = self.missing.len();
        tracing::info!(event = "probes_attached", probes, missing, "eBPF probes attached");
    }

    /// Records and logs a missing feature. Each feature is recorded only once, even if several probes need it.
    pub(super) fn add_missing(
        &mut self,
        feature: impl Into<String>,
        reason: String,
        consequence: &'static str,
    ) {
        let feature = feature.into();
        if self.missing.iter().any(|known| known.feature == feature) {
            return;
        }

        tracing::warn!(
            event = "probe_feature_missing",
            what = %feature,
            why = %reason,
            unknown = consequence,
            "eBPF feature missing; the agent works without it"
        );
        self.missing.push(MissingFeature { feature, reason, consequence });
    }
}
