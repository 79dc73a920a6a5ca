//! Formats the report for people.

use tidelog_admin::{
    advice::suggest,
    text::{bytes, count, printable},
};

use super::{CheckReport, findings::FindingKind, load::Load, machines::Machines};

const UNKNOWN: &str = "unknown";

pub(super) fn format(report: &CheckReport) -> String {
    let mut text = line("cluster", &report.cluster_id);
    for finding in &report.findings {
        text += &line(label(finding.kind), &finding.to_string());
    }
    text += &load_text(&report.load);
    text += &machines_text(report.machines.as_ref());
    text += &bench_text(report);
    text + &verdict(report)
}

fn label(kind: FindingKind) -> &'static str {
    match kind {
        FindingKind::Refused => "refused",
        FindingKind::Unknown => UNKNOWN,
        FindingKind::Failover => "failover",
        FindingKind::WayBack => "way back",
        FindingKind::Differs => "differs",
        FindingKind::NoEffect => "no effect",
    }
}

fn load_text(load: &Load) -> String {
    let counted = |number: Option<usize>, thing| number.map(|it| count(it as u64, thing));
    let topics = counted(load.topics, "topic").zip(counted(load.partitions, "partition"));
    let topics = topics.map(|(topics, partitions)| format!("{topics} with {partitions}"));
    let records = load.records_per_second.zip(counted(load.written_partitions, "partition"));
    let records = records.map(|(rate, partitions)| format!("{}/s to {partitions}", number(rate)));
    let batches = load.batches.as_ref().map(|batches| {
        format!(
            "about {}/s of {} records; {:.0} % compressed, {:.0} % idempotent, {:.0} % \
             transactional (from a sample)",
            number(batches.per_second),
            number(batches.records_per_batch),
            batches.compressed * 100.0,
            batches.idempotent * 100.0,
            batches.transactional * 100.0
        )
    });
    let reads = load.read_bytes_per_second.zip(counted(load.running_groups, "running group"));
    let reads = reads.map(|(read, groups)| {
        format!("about {} by {groups}, without consumers that join none", rate(read as u64))
    });

    let seconds = load.measured_seconds;
    let mut text = format!("\nThe load, measured for {seconds:.0} s, in compressed bytes:\n");
    text += &figure("topics", topics);
    text += &figure("stored", load.stored_bytes.map(|it| format!("{} in one replica", bytes(it))));
    text += &figure("writes", load.written_bytes_per_second.map(|written| rate(written as u64)));
    text += &figure("records", records);
    if !is_idle(load) {
        text += &figure("batches", batches);
    }
    text + &figure("reads", reads)
}

fn machines_text(machines: Option<&Machines>) -> String {
    let heading = "\nThe machines for this load, estimated. Add room for peaks and growth:\n";
    let Some(machines) = machines else { return heading.to_owned() + &line("nodes", UNKNOWN) };
    let Machines { nodes, cores, .. } = machines;
    let memory = bytes(machines.memory_bytes);
    let (size, bandwidth) = (bytes(machines.disk_bytes), rate(machines.disk_bytes_per_second));
    heading.to_owned()
        + &line("nodes", &format!("{nodes}, each with {cores} cores and {memory} of memory"))
        + &line("each disk", &format!("an SSD of at least {size} that writes {bandwidth}"))
        + &figure("each link", machines.network_bytes_per_second.map(rate))
}

fn bench_text(report: &CheckReport) -> String {
    let heading = "\nTo imitate the load, set NEW to the Tidelog cluster's HOST:PORT, and run:\n";
    match &report.bench_command {
        Some(command) => format!("{heading}{command}\n"),
        None if is_idle(&report.load) => {
            "\nNo record has arrived. For a load to imitate, check again at a busy time.\n".into()
        }
        None => "\nThe writes are unknown, so no command can imitate them.\n".into(),
    }
}

fn verdict(report: &CheckReport) -> String {
    let verdict = match (report.count(FindingKind::Refused), report.count(FindingKind::Unknown)) {
        (0, 0) => "Nothing is refused.",
        (0, _) => "Nothing is refused, but the check is incomplete.",
        (_, _) => "Tidelog refuses what is marked above.",
    };
    let check = suggest("config check FILE").without_flags();
    format!(
        "\n{verdict} Kafka shows neither its secrets nor separate controllers, so also run \
         `{check}` on the files that you carry over.\n"
    )
}

fn is_idle(load: &Load) -> bool {
    load.written_partitions == Some(0)
}

fn figure(label: &str, text: Option<String>) -> String {
    line(label, text.as_deref().unwrap_or(UNKNOWN))
}

fn line(label: &str, text: &str) -> String {
    format!("{label:10}{}\n", printable(text))
}

fn rate(bytes_per_second: u64) -> String {
    format!("{}/s", bytes(bytes_per_second))
}

/// Keeps two decimals of a small number, so that it doesn't look like zero.
fn number(value: f64) -> String {
    let scale = if value < 10.0 { 100.0 } else { 1.0 };
    ((value * scale).round() / scale).to_string()
}
