//! Logs to the journal under systemd, and to stderr otherwise.
//!
//! The journal logger uses the `log` crate. Flattening `tracing` events would lose their fields, so a custom layer
//! passes them as key-value pairs.

use std::fmt::Write as _;
use std::io::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use log::kv::{Key, Value, VisitSource};
use systemd_journal_logger::{JournalLog, connected_to_journal};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::field::{RecordFields, VisitOutput};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::{DefaultVisitor, FormatFields, Writer};
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

use crate::host::runtime::hint;
use crate::host::runtime::queue::Queue;

/// The common prefix of the crates in this workspace.
const OWN_CRATES: &str = "mysql_ha_";
/// Queue capacity in lines. Further lines are dropped.
const QUEUE_CAPACITY: usize = 1000;
/// The latest epoch known to the control loop, or 0 if unknown.
static EPOCH: AtomicU64 = AtomicU64::new(0);
/// Timeout for flushing the log at exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The process's log. Logging never blocks on the reader ([`queue`](crate::host::runtime::queue)).
#[derive(Debug)]
pub(crate) enum Log {
    Journal(Queue<Entry>),
    Stderr(Queue<Vec<u8>>),
}

impl Log {
    /// Waits briefly for queued lines to be written. Call before exiting.
    pub(crate) fn settle(&self) {
        match self {
            Self::Journal(entries) => entries.settle(FLUSH_TIMEOUT),
            Self::Stderr(lines) => lines.settle(FLUSH_TIMEOUT),
        }
    }
}

/// Sets the epoch added to journal records that have no `epoch` field.
pub(crate) fn in_epoch(epoch: u64) {
    EPOCH.store(epoch, Ordering::Relaxed);
}

/// Returns the filter for `level`. Other crates get a stricter one: during an outage the ZooKeeper client logs ten
/// connection attempts per second, which [`crate::zookeeper::session`] summarizes once.
fn level_filter(level: LevelFilter) -> Targets {
    let dependency_level = match level {
        LevelFilter::TRACE => LevelFilter::TRACE,
        LevelFilter::DEBUG => LevelFilter::INFO,
        _ => LevelFilter::ERROR,
    };
    Targets::new().with_default(dependency_level).with_target(OWN_CRATES, level)
}

/// Starts logging at this level. Called once.
pub(crate) fn start(level: LevelFilter, cluster: &str, name: &str) -> Log {
    if connected_to_journal() {
        let fields = [("CLUSTER", cluster.to_owned()), ("NAME", name.to_owned())];
        let entries = Queue::start("log", QUEUE_CAPACITY, move || to_journal(fields));
        tracing_subscriber::registry().with(Journal(entries.clone()).with_filter(level_filter(level))).init();
        return Log::Journal(entries);
    }
    let lines = Queue::start("log", QUEUE_CAPACITY, || to_stderr);
    let ansi = std::io::IsTerminal::is_terminal(&std::io::stderr());
    let writer = Lines(lines.clone());
    let layer = tracing_subscriber::fmt::layer().with_writer(move || writer.clone()).with_ansi(ansi).with_target(false);
    tracing_subscriber::registry().with(layer.fmt_fields(HintsLast).with_filter(level_filter(level))).init();
    Log::Stderr(lines)
}

fn dropped_message(count: u64) -> String {
    format!("{count} log lines were dropped: the log destination was slow or unavailable")
}

fn to_stderr(line: Vec<u8>, dropped: u64) {
    let mut stderr = std::io::stderr().lock();
    if dropped > 0 {
        let _ = writeln!(stderr, "{}", dropped_message(dropped));
    }
    let _ = stderr.write_all(&line);
}

/// Runs on the log thread, because connecting to the journal can block too. An unavailable journal must not stop the
/// agent. Lines are dropped meanwhile, and their count is logged afterwards.
fn to_journal(fields: [(&'static str, String); 2]) -> impl FnMut(Entry, u64) {
    let find = move || JournalLog::new().ok().map(|journal| journal.with_extra_fields(fields.clone()));
    let (mut journal, mut lost) = (find(), 0);
    move |entry, dropped| {
        lost += dropped;
        if journal.is_none() {
            journal = find();
        }
        let Some(journal) = &journal else {
            // A container may provide stderr but not the journal socket.
            return to_stderr(format!("{}\n", entry.fields.text()).into_bytes(), std::mem::take(&mut lost));
        };
        if lost > 0 {
            let fields =
                Fields { message: dropped_message(lost), pairs: vec![("event", "log_dropped".to_owned())], epoch: 0 };
            if send(journal, &Entry { level: log::Level::Warn, target: entry.target, fields }).is_ok() {
                lost = 0;
            }
        }
        lost += u64::from(send(journal, &entry).is_err());
    }
}

fn send(journal: &JournalLog, entry: &Entry) -> std::io::Result<()> {
    let text = entry.fields.text();
    let mut builder = log::Record::builder();
    builder.level(entry.level).target(entry.target).key_values(&entry.fields);
    journal.journal_send(&builder.args(format_args!("{text}")).build())
}

/// Formats an event for stderr: the message and all fields on the first line, then one line per hint.
struct HintsLast;

impl<'w> FormatFields<'w> for HintsLast {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> std::fmt::Result {
        let mut hints = String::new();
        let mut visitor = HintCollector { line: DefaultVisitor::new(writer.by_ref(), true), hints: &mut hints };
        fields.record(&mut visitor);
        visitor.line.finish()?;
        // Hints bypass the default visitor, which escapes terminal control sequences.
        writer.write_str(&hint::on_own_line(&hints.replace(char::is_control, " ")))
    }
}

/// Writes values without their hints, and collects the hints.
struct HintCollector<'w, 'h> {
    line: DefaultVisitor<'w>,
    hints: &'h mut String,
}

impl Visit for HintCollector<'_, '_> {
    fn record_str(&mut self, field: &Field, value: &str) {
        let (problem, hints) = hint::split(value);
        self.line.record_str(field, problem);
        self.hints.push_str(hints);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        let value = format!("{value:?}");
        let (problem, hints) = hint::split(&value);
        self.line.record_debug(field, &format_args!("{problem}"));
        self.hints.push_str(hints);
    }
}

/// Takes whole lines, as `tracing_subscriber` writes them.
#[derive(Clone)]
struct Lines(Queue<Vec<u8>>);

impl std::io::Write for Lines {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        self.0.put(line.to_vec());
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// A queued journal record.
#[derive(Debug)]
pub(crate) struct Entry {
    level: log::Level,
    target: &'static str,
    fields: Fields,
}

struct Journal(Queue<Entry>);

impl<S: Subscriber> Layer<S> for Journal {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut fields = Fields { epoch: EPOCH.load(Ordering::Relaxed), ..Fields::default() };
        event.record(&mut fields);
        let level = match *event.metadata().level() {
            Level::ERROR => log::Level::Error,
            Level::WARN => log::Level::Warn,
            Level::INFO => log::Level::Info,
            Level::DEBUG => log::Level::Debug,
            Level::TRACE => log::Level::Trace,
        };
        self.0.put(Entry { level, target: event.metadata().target(), fields });
    }
}

#[derive(Debug, Default)]
struct Fields {
    message: String,
    pairs: Vec<(&'static str, String)>,
    /// 0: not known.
    epoch: u64,
}

impl Fields {
    /// Returns the message, its fields and then any hints. By default `journalctl` shows no separate fields.
    fn text(&self) -> String {
        let (problem, hints) = hint::split(&self.message);
        let (mut text, mut hints) = (problem.to_owned(), hints.to_owned());
        for (name, value) in &self.pairs {
            let (value, more) = hint::split(value);
            let _ = write!(text, " {name}={value}");
            hints.push_str(more);
        }
        text.push_str(&hint::on_own_line(&hints));
        text
    }
}

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "message" {
            self.message = value.to_owned();
        } else {
            self.pairs.push((field.name(), value.to_owned()));
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

impl log::kv::Source for Fields {
    fn visit<'kvs>(&'kvs self, visitor: &mut dyn VisitSource<'kvs>) -> Result<(), log::kv::Error> {
        self.pairs
            .iter()
            .try_for_each(|(name, value)| visitor.visit_pair(Key::from_str(name), Value::from(value.as_str())))?;
        let has_epoch = self.epoch == 0 || self.pairs.iter().any(|(name, _)| *name == "epoch");
        if has_epoch { Ok(()) } else { visitor.visit_pair(Key::from_str("epoch"), Value::from(self.epoch)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_follow_the_fields_on_stderr() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let layer = tracing_subscriber::fmt::layer().with_writer(file.reopen().unwrap()).with_ansi(false);
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer.fmt_fields(HintsLast)), || {
            tracing::warn!(event = "failed", error = %"full; hint: b", epoch = 2, "cannot write; hint: a");
        });
        let log = std::fs::read_to_string(file.path()).unwrap();
        assert!(log.ends_with("cannot write event=\"failed\" error=full epoch=2\nhint: a\nhint: b\n"), "{log}");
    }

    #[test]
    fn hints_follow_the_fields_in_the_journal() {
        let pairs = vec![("error", "full; hint: b".to_owned()), ("epoch", "2".to_owned())];
        let fields = Fields { message: "cannot write; hint: a".into(), pairs, epoch: 0 };
        assert_eq!(fields.text(), "cannot write error=full epoch=2\nhint: a\nhint: b");
    }

    #[test]
    fn other_crates_log_at_a_higher_threshold() {
        let all = [Level::ERROR, Level::WARN, Level::INFO, Level::DEBUG, Level::TRACE];
        let levels = [(Level::INFO, Level::ERROR), (Level::DEBUG, Level::INFO), (Level::TRACE, Level::TRACE)];
        for (level, dependency_level) in levels {
            let filter = level_filter(LevelFilter::from_level(level));
            for event_level in all {
                for own in [module_path!(), "mysql_ha_topology"] {
                    assert_eq!(
                        filter.would_enable(own, &event_level),
                        event_level <= level,
                        "{event_level} from {own} at {level}"
                    );
                }
                assert_eq!(
                    filter.would_enable("another", &event_level),
                    event_level <= dependency_level,
                    "{event_level} from another crate at {level}"
                );
            }
        }
    }
}
