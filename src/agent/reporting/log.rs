//! Logs to the journal under systemd, and to stderr otherwise.
//!
//! One `tracing` layer queues each event with its fields. The log thread writes it as a journal record, whose
//! key-value pairs become journal fields, or as a line.

use std::fmt::Write as _;
use std::io::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use log::kv::{Key, Value, VisitSource};
use systemd_journal_logger::{JournalLog, connected_to_journal};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

use crate::os::runtime::hint;
use crate::os::runtime::queue::Queue;

/// The common prefix of the crates in this workspace.
const OWN_CRATES: &str = "mysql_ha_";
/// Queue capacity in lines. Further lines are dropped.
const QUEUE_CAPACITY: usize = 1000;
/// The latest epoch known to the control loop, or 0 if unknown.
static EPOCH: AtomicU64 = AtomicU64::new(0);
/// Timeout for flushing the log at exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The process's log. Logging never blocks on the reader ([`queue`](crate::os::runtime::queue)).
#[derive(Debug, Clone)]
pub(crate) struct Log(Queue<Entry>);

impl Log {
    /// Waits briefly for queued lines to be written. Call before exiting.
    pub(crate) fn settle(&self) {
        self.0.settle(FLUSH_TIMEOUT);
    }
}

impl<S: Subscriber> Layer<S> for Log {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut fields = Fields {
            epoch: EPOCH.load(Ordering::Relaxed),
            ..Fields::default()
        };
        event.record(&mut fields);

        let metadata = event.metadata();
        self.0.put(Entry {
            at: jiff::Timestamp::now(),
            level: *metadata.level(),
            target: metadata.target(),
            fields,
        });
    }
}

/// Sets the epoch added to journal records that have no `epoch` field.
pub(crate) fn set_epoch(epoch: u64) {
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
    Targets::new()
        .with_default(dependency_level)
        .with_target(OWN_CRATES, level)
}

/// Starts logging at this level. Called once.
pub(crate) fn start(level: LevelFilter, cluster: &str, name: &str) -> Log {
    let queue = if connected_to_journal() {
        let fields = [("CLUSTER", cluster.to_owned()), ("NAME", name.to_owned())];
        Queue::start("log", QUEUE_CAPACITY, move || {
            let mut journal = JournalWriter::new(fields);
            move |entry, dropped| journal.write(entry, dropped)
        })
    } else {
        Queue::start("log", QUEUE_CAPACITY, || to_stderr)
    };

    let log = Log(queue);
    tracing_subscriber::registry()
        .with(log.clone().with_filter(level_filter(level)))
        .init();
    log
}

fn dropped_message(count: u64) -> String {
    format!("{count} log lines were dropped: the log destination was slow or unavailable")
}

/// Writes `entry` to stderr. `dropped` is the number of lines that were lost before it.
fn to_stderr(entry: Entry, dropped: u64) {
    let mut stderr = std::io::stderr().lock();
    if dropped > 0 {
        let _ = writeln!(stderr, "{}", dropped_message(dropped));
    }
    let _ = stderr.write_all(entry.line().as_bytes());
}

/// Writes to the journal. It is created on the log thread, because connecting can block too.
///
/// An unavailable journal must not stop the agent. Lines are dropped meanwhile, and their count is logged afterwards.
struct JournalWriter {
    /// The names and values of the fields that every record gets.
    extra_fields: [(&'static str, String); 2],
    /// `None` until connecting has succeeded.
    journal: Option<JournalLog>,
    /// The number of lost lines that have not been reported yet.
    lost: u64,
}

impl JournalWriter {
    fn new(extra_fields: [(&'static str, String); 2]) -> Self {
        let mut writer = Self {
            extra_fields,
            journal: None,
            lost: 0,
        };
        writer.connect();
        writer
    }

    fn connect(&mut self) {
        if let Ok(journal) = JournalLog::new() {
            self.journal = Some(journal.with_extra_fields(self.extra_fields.clone()));
        }
    }

    /// Writes `entry`. `dropped` is the number of lines that the queue has dropped before it.
    fn write(&mut self, entry: Entry, dropped: u64) {
        self.lost += dropped;

        if self.journal.is_none() {
            self.connect();
        }
        let Some(journal) = &self.journal else {
            // A container may provide stderr but not the journal socket.
            to_stderr(entry, self.lost);
            self.lost = 0;
            return;
        };

        if self.lost > 0 {
            let warning = dropped_warning(self.lost, &entry);
            if send(journal, &warning).is_ok() {
                self.lost = 0;
            }
        }
        if send(journal, &entry).is_err() {
            self.lost += 1;
        }
    }
}

/// Builds the warning that `count` lines were lost before `next`.
fn dropped_warning(count: u64, next: &Entry) -> Entry {
    let event = Pair {
        name: "event",
        value: "log_dropped".to_owned(),
        is_string: true,
    };
    let fields = Fields {
        message: dropped_message(count),
        pairs: vec![event],
        epoch: 0,
    };
    Entry {
        at: next.at,
        level: Level::WARN,
        target: next.target,
        fields,
    }
}

fn send(journal: &JournalLog, entry: &Entry) -> std::io::Result<()> {
    let level = match entry.level {
        Level::ERROR => log::Level::Error,
        Level::WARN => log::Level::Warn,
        Level::INFO => log::Level::Info,
        Level::DEBUG => log::Level::Debug,
        Level::TRACE => log::Level::Trace,
    };
    let text = entry.fields.text(Strings::Plain);

    let mut builder = log::Record::builder();
    builder.level(level).target(entry.target).key_values(&entry.fields);
    journal.journal_send(&builder.args(format_args!("{text}")).build())
}

/// A queued event.
#[derive(Debug)]
struct Entry {
    at: jiff::Timestamp,
    level: Level,
    target: &'static str,
    fields: Fields,
}

impl Entry {
    /// Formats the event for stderr. Text from a server must not send control sequences to a terminal.
    fn line(&self) -> String {
        let text = self
            .fields
            .text(Strings::Quoted)
            .replace(|c: char| c.is_control() && c != '\n', " ");
        format!("{:.6} {:>5} {text}\n", self.at, self.level)
    }
}

#[derive(Debug, Default)]
struct Fields {
    message: String,
    pairs: Vec<Pair>,
    /// The epoch at the time of the event, or 0 if unknown.
    epoch: u64,
}

#[derive(Debug)]
struct Pair {
    name: &'static str,
    value: String,
    is_string: bool,
}

/// How the values of string fields are written.
#[derive(Clone, Copy, PartialEq)]
enum Strings {
    Quoted,
    Plain,
}

impl Fields {
    /// Returns the message, its fields and then one line per hint. By default `journalctl` shows no separate fields.
    fn text(&self, strings: Strings) -> String {
        let (problem, message_hints) = hint::split(&self.message);
        let mut text = problem.to_owned();
        let mut hints = message_hints.to_owned();

        for Pair { name, value, is_string } in &self.pairs {
            let (value, value_hints) = hint::split(value);
            if *is_string && strings == Strings::Quoted {
                let _ = write!(text, " {name}={value:?}");
            } else {
                let _ = write!(text, " {name}={value}");
            }
            // A value may come from a server, and must not begin a line of its own.
            hints.push_str(&value_hints.replace(char::is_control, " "));
        }

        text.push_str(&hint::on_own_line(&hints));
        text
    }

    fn add(&mut self, field: &Field, value: String, is_string: bool) {
        match field.name() {
            "message" => self.message = value,
            name => self.pairs.push(Pair { name, value, is_string }),
        }
    }
}

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, value.to_owned(), true);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        self.add(field, format!("{value:?}"), false);
    }
}

impl log::kv::Source for Fields {
    fn visit<'kvs>(&'kvs self, visitor: &mut dyn VisitSource<'kvs>) -> Result<(), log::kv::Error> {
        for pair in &self.pairs {
            visitor.visit_pair(Key::from_str(pair.name), Value::from(pair.value.as_str()))?;
        }

        let has_epoch_field = self.pairs.iter().any(|pair| pair.name == "epoch");
        if self.epoch != 0 && !has_epoch_field {
            visitor.visit_pair(Key::from_str("epoch"), Value::from(self.epoch))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_follow_the_fields_on_stderr() {
        let (lines, written) = std::sync::mpsc::channel();
        let write = move |entry: Entry, _: u64| lines.send(entry.line()).unwrap();
        let layer = Log(Queue::start("log", 1, move || write));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
            tracing::warn!(event = "failed", error = %"full; hint: b", epoch = 2, "cannot write; hint: a");
        });
        let log = written.recv().unwrap();
        assert_eq!(
            log.find("Z  WARN cannot"),
            Some("2026-11-30T10:00:00.123456".len()),
            "{log}"
        );
        assert!(
            log.ends_with("cannot write event=\"failed\" error=full epoch=2\nhint: a\nhint: b\n"),
            "{log}"
        );
    }

    #[test]
    fn hints_follow_the_fields_in_the_journal() {
        let pair = |name, value: &str| Pair {
            name,
            value: value.to_owned(),
            is_string: true,
        };
        let pairs = vec![pair("error", "full; hint: b"), pair("epoch", "2")];
        let fields = Fields {
            message: "cannot write; hint: a".into(),
            pairs,
            epoch: 0,
        };
        assert_eq!(
            fields.text(Strings::Plain),
            "cannot write error=full epoch=2\nhint: a\nhint: b"
        );
    }

    #[test]
    fn other_crates_log_at_a_higher_threshold() {
        let all = [Level::ERROR, Level::WARN, Level::INFO, Level::DEBUG, Level::TRACE];
        let levels = [
            (Level::INFO, Level::ERROR),
            (Level::DEBUG, Level::INFO),
            (Level::TRACE, Level::TRACE),
        ];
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
