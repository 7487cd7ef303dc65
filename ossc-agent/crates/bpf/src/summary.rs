//! Summary of what the eBPF probes can and cannot see on this machine. It is shown in the log, by `status` and by
//! `doctor`.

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
    /// Why it is missing, and what to do where something can be done.
    pub reason: String,
    /// What the agent cannot observe without it.
    pub consequence: &'static str,
}

impl ProbeSummary {
    /// Logs that the probes are attached. Called when they watch all files.
    pub fn log(&self) {
        let probes = self.attached.len();
        let missing = self.missing.len();
        tracing::info!(event = "probes_attached", probes, missing, "eBPF probes attached");
    }

    /// Records a missing feature and logs it, once however many probes need it.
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
