//! Markdown table of bench results: medians, and ratios to the first row. The table also reads well in a terminal. Pure
//! functions, without I/O.

/// Result of one run of a contender.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Sample {
    /// Wall time of the load.
    pub(super) seconds: f64,
    /// User and system time of the client.
    pub(super) cpu_seconds: f64,
    /// Maximum resident set size of the client in bytes. Not measured for the baseline program.
    pub(super) max_rss: Option<u64>,
}

/// Results of a contender over all rounds.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Row {
    name: String,
    /// Median, bytes per second.
    throughput: f64,
    slowest: f64,
    fastest: f64,
    /// Median, CPU seconds per 10^9 bytes.
    cpu_per_gigabyte: f64,
    /// Maximum of all rounds.
    max_rss: Option<u64>,
}

const GIGABYTE: f64 = 1e9;
const MEBIBYTE: u64 = 1 << 20;

impl Row {
    /// Summarizes `samples`, each of which is a load of `bytes`.
    pub(super) fn new(name: String, bytes: u64, samples: &[Sample]) -> Self {
        let bytes = bytes as f64;
        let throughputs = sorted(samples.iter().map(|sample| bytes / sample.seconds));
        let cpu = sorted(samples.iter().map(|sample| sample.cpu_seconds / (bytes / GIGABYTE)));
        Self {
            name,
            throughput: median(&throughputs),
            slowest: throughputs.first().copied().unwrap_or(f64::NAN),
            fastest: throughputs.last().copied().unwrap_or(f64::NAN),
            cpu_per_gigabyte: median(&cpu),
            max_rss: samples.iter().filter_map(|sample| sample.max_rss).max(),
        }
    }
}

/// Formats the table. Ratios are relative to the first row, which is the baseline.
pub(super) fn markdown(rows: &[Row]) -> String {
    let line = |row: &Row, baseline: &Row| {
        let rss = row.max_rss.map_or("-".to_owned(), |bytes| bytes.div_ceil(MEBIBYTE).to_string());
        format!(
            "| {} | {:.2} ({:.2}-{:.2}) | {:.2} | {:.2} | {:.2} | {rss} |\n",
            row.name,
            row.throughput / GIGABYTE,
            row.slowest / GIGABYTE,
            row.fastest / GIGABYTE,
            row.throughput / baseline.throughput,
            row.cpu_per_gigabyte,
            row.cpu_per_gigabyte / baseline.cpu_per_gigabyte,
        )
    };
    let lines = rows.first().into_iter().flat_map(|baseline| rows.iter().map(move |row| line(row, baseline)));
    let head = "| contender | GB/s | of the baseline | CPU s/GB | of the baseline | max RSS, MiB |\n\
                |---|---|---|---|---|---|\n";
    std::iter::once(head.to_owned()).chain(lines).collect()
}

/// Sorts the values in ascending order.
pub(super) fn sorted(values: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values
}

/// Median of sorted values, or NaN if there are none.
pub(super) fn median(sorted: &[f64]) -> f64 {
    let middle = sorted.len() / 2;
    match (sorted.get(middle.wrapping_sub(1)), sorted.get(middle)) {
        (Some(low), Some(high)) if sorted.len().is_multiple_of(2) => f64::midpoint(*low, *high),
        (_, Some(value)) => *value,
        _ => f64::NAN,
    }
}

#[cfg(test)]
mod tests {
    use super::{Row, Sample, markdown, median};

    #[test]
    fn the_median_ignores_an_outlier() {
        assert_eq!(median(&[1.0, 2.0, 90.0]), 2.0);
        assert_eq!(median(&[1.0, 2.0, 4.0, 90.0]), 3.0);
        assert_eq!(median(&[5.0]), 5.0);
        assert!(median(&[]).is_nan());
    }

    #[test]
    fn ratios_are_to_the_first_row() {
        let sample = |seconds, cpu_seconds, max_rss| Sample { seconds, cpu_seconds, max_rss };
        let baseline = Row::new("baseline".to_owned(), 4_000_000_000, &[sample(2.0, 4.0, None)]);
        let agent =
            [sample(4.0, 6.0, Some(50 << 20)), sample(2.5, 5.0, Some(60 << 20)), sample(2.0, 4.8, None)];
        let agent = Row::new("agent".to_owned(), 4_000_000_000, &agent);
        assert_eq!(
            markdown(&[baseline, agent]).lines().skip(2).collect::<Vec<_>>(),
            [
                "| baseline | 2.00 (2.00-2.00) | 1.00 | 1.00 | 1.00 | - |",
                "| agent | 1.60 (1.00-2.00) | 0.80 | 1.25 | 1.25 | 60 |"
            ]
        );
    }
}
