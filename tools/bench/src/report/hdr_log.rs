//! HDR histogram interval logs, as the tools of `HdrHistogram` read them (log format 1.3, V2 compressed).
//!
//! The log of one run has no tags, because the tools pass over tagged lines unless they are asked for a tag. Where there are several
//! runs, each has the tag that [`tag`] makes.

use std::io::Write;
use std::path::Path;
use std::time::{Duration, SystemTime};

use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::{IntervalLogWriterBuilder, Tag};

use super::Report;
use crate::BenchError;
use crate::engine::Mode;
use crate::result::RunResult;

/// Writes the intervals of every run of a report; values are nanoseconds, and the column of maxima is in milliseconds.
pub fn write(path: &Path, report: &Report) -> Result<(), BenchError> {
    let failed = |error: &dyn std::fmt::Display| super::report_error(path, error);
    let mut runs = report.every_run();
    runs.sort_by(|a, b| a.start_unix_s.total_cmp(&b.start_unix_s));
    let start_s = runs.first().map_or(0.0, |run| run.start_unix_s);
    let start = SystemTime::UNIX_EPOCH + seconds(start_s);
    let file = std::fs::File::create(path).map_err(|error| failed(&error))?;
    let mut out = std::io::BufWriter::new(file);
    let mut serializer = V2DeflateSerializer::new();
    let mut log = IntervalLogWriterBuilder::new()
        .add_comment("[Logged with generation-bench; values in nanoseconds]")
        .add_comment("[Histogram log format version 1.3]")
        .with_start_time(start)
        .with_base_time(start)
        .with_max_value_divisor(1e6)
        .begin_log_with(&mut out, &mut serializer)
        .map_err(|error| failed(&error))?;
    for run in &runs {
        let tag = tag(run);
        let tag = if runs.len() > 1 { Tag::new(&tag) } else { None };
        for interval in &run.intervals {
            let Some(histogram) = interval.latency.histogram() else {
                continue;
            };
            log.write_histogram(
                &histogram,
                seconds(run.start_unix_s - start_s + interval.start_s),
                seconds(interval.length_s),
                tag,
            )
            .map_err(|error| failed(&format!("{error:?}")))?;
        }
    }
    out.flush().map_err(|error| failed(&error))
}

fn seconds(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds).unwrap_or_default()
}

/// What names a run among others: `redis-get-50x64` of a closed loop, `redis-20000` of an open one at that rate.
fn tag(run: &RunResult) -> String {
    let name = match run.settings.mode {
        Mode::Open { rate_per_s, .. } => format!("{}-{rate_per_s:.0}", run.target),
        Mode::Closed { depth, .. } => {
            format!(
                "{}-{}-{}x{depth}",
                run.target, run.workload.mix, run.settings.connections
            )
        }
    };
    // Neither may stand in a tag.
    name.replace([',', ' '], "+")
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use hdrhistogram::Histogram;
    use hdrhistogram::serialization::Deserializer;
    use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};

    use super::*;
    use crate::engine::{Counters, Distribution, RunSettings, new_histogram};
    use crate::report::FORMAT;
    use crate::result::IntervalResult;
    use crate::system::Environment;
    use crate::workload::WorkloadSpec;

    fn run(start_unix_s: f64, latencies_ns: &[u64]) -> RunResult {
        let mut run = RunResult::empty("redis", &WorkloadSpec::default(), &RunSettings::default());
        run.start_unix_s = start_unix_s;
        run.intervals = latencies_ns
            .iter()
            .enumerate()
            .map(|(index, ns)| {
                let mut latency = new_histogram();
                latency.record_n(*ns, 7).unwrap();
                IntervalResult::new(index as f64, 1.0, &Distribution::new(latency, 0), &Counters::default())
            })
            .collect();
        run
    }

    /// Tag, start and median of each line, as another program reads them.
    fn read_back(runs: Vec<RunResult>) -> Vec<(Option<String>, f64, u64)> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("out.hlog");
        let report = Report::Runs {
            format: FORMAT,
            environment: Box::new(Environment::capture()),
            runs,
        };
        write(&path, &report).unwrap();
        let text = std::fs::read(&path).unwrap();
        let entries = IntervalLogIterator::new(&text).map(Result::unwrap);
        entries
            .filter_map(|entry| match entry {
                LogEntry::Interval(line) => {
                    let bytes = base64::engine::general_purpose::STANDARD
                        .decode(line.encoded_histogram())
                        .unwrap();
                    let histogram: Histogram<u64> = Deserializer::new().deserialize(&mut &bytes[..]).unwrap();
                    assert_eq!(histogram.len(), 7);
                    let tag = line.tag().map(|tag| tag.as_str().to_owned());
                    Some((
                        tag,
                        line.start_timestamp().as_secs_f64(),
                        histogram.value_at_quantile(0.5),
                    ))
                }
                LogEntry::StartTime(at) | LogEntry::BaseTime(at) => {
                    assert_eq!(at.as_secs(), 1_000, "the run's begin, not the program's");
                    None
                }
            })
            .collect()
    }

    #[test]
    fn the_log_of_one_run_reads_back_without_tags() {
        assert_eq!(
            read_back(vec![run(1_000.0, &[100, 900])]),
            [(None, 0.0, 100), (None, 1.0, 900)]
        );
    }

    #[test]
    fn several_runs_stand_in_the_order_of_time_with_tags() {
        let tag = Some("redis-10000".to_owned());
        assert_eq!(
            read_back(vec![run(1_005.0, &[200]), run(1_000.0, &[100])]),
            [(tag.clone(), 0.0, 100), (tag, 5.0, 200)]
        );
    }
}
