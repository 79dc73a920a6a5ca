//! The kinds of problem that nodes report and `tidelog status` shows, and what is known of each.

mod table;

use tidelog_types::recorded_loss::LossKind;

pub use self::table::ProblemKind;

/// Everything that is fixed about one kind of problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProblemRow {
    /// Its name in `tidelog status`. Kinds with one remedy may share a name.
    pub name: &'static str,
    /// How serious it is, unless the circumstances make it only a warning.
    pub severity: Severity,
    /// Its code in a node's report. `None` if no node reports it.
    pub code: Option<u8>,
    /// The list of a node's report that carries it.
    pub list: ReportList,
    /// Its label in `tidelog_node_problem`. `None` if no node exports it.
    pub metric_label: Option<&'static str>,
    /// The alert that fires for it. Its runbook has the same name.
    pub alert: Option<&'static str>,
    /// What to do about it, unless that depends on other facts.
    pub remedy: Option<&'static str>,
    /// The test that runs the printed commands, if one of them changes something.
    pub advice_test: Option<&'static str>,
}

/// How serious a problem is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Severity {
    /// The cluster is not healthy, and the node fails its readiness check.
    Unready,
    /// The cluster is not healthy.
    Problem,
    /// A risk, or something that may be intended.
    Warning,
}

/// The lists of a node's report, which differ in how a command treats a kind that it doesn't know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReportList {
    /// An unknown kind is a sign of bad health.
    Problems,
    /// Like `Problems`, for the warnings about a group, whose detail needs no node's name.
    Notes,
    /// An unknown kind is skipped. New warnings belong here.
    Skippable,
}

impl ProblemKind {
    /// Returns the kind's row of the table.
    #[must_use]
    pub fn row(self) -> &'static ProblemRow {
        &table::ROWS[self as usize]
    }

    /// Returns the kind's code in a node's report. No release knows the code 0.
    #[must_use]
    pub fn code(self) -> u8 {
        self.row().code.unwrap_or(0)
    }

    /// Returns the kind with this code, or [`ProblemKind::Unknown`].
    #[must_use]
    pub fn from_code(code: u8) -> ProblemKind {
        let known = ProblemKind::ALL.iter().find(|kind| kind.row().code == Some(code));
        known.copied().unwrap_or(ProblemKind::Unknown)
    }

    /// Returns whether a node with this problem fails its readiness check.
    #[must_use]
    pub fn makes_unready(self) -> bool {
        self.row().severity == Severity::Unready
    }

    /// Returns the kind under which every node reports a recorded loss.
    #[must_use]
    pub fn of_loss(kind: LossKind) -> ProblemKind {
        match kind {
            LossKind::RemoteLogDamaged => ProblemKind::RemoteLogDamaged,
            LossKind::BackupDamaged => ProblemKind::BackupDamaged,
            LossKind::RestoreIncomplete => ProblemKind::RestoreIncomplete,
            LossKind::LateWrites | LossKind::CommitAborted => ProblemKind::MirrorSourceWritten,
            LossKind::SchemasLost => ProblemKind::RegistryDamaged,
            LossKind::UncleanElection
            | LossKind::UnreplicatedWrites
            | LossKind::DamageAccepted
            | LossKind::ReplacedByCopy => ProblemKind::RecordsLost,
            LossKind::DeletedUnread => ProblemKind::DeletedUnread,
            LossKind::OffsetInvalid => ProblemKind::OffsetInvalid,
            LossKind::DeletedUnreadIdle | LossKind::OffsetExpired => ProblemKind::IdleGroupLoss,
            LossKind::Unknown(_) => ProblemKind::LossRecorded,
        }
    }
}

const fn row(name: &'static str, severity: Severity) -> ProblemRow {
    ProblemRow {
        name,
        severity,
        code: None,
        list: ReportList::Problems,
        metric_label: None,
        alert: None,
        remedy: None,
        advice_test: None,
    }
}

impl ProblemRow {
    const fn code(self, code: u8) -> ProblemRow {
        ProblemRow { code: Some(code), ..self }
    }

    const fn list(self, list: ReportList) -> ProblemRow {
        ProblemRow { list, ..self }
    }

    const fn exported(self) -> ProblemRow {
        self.exported_as(self.name)
    }

    const fn exported_as(self, label: &'static str) -> ProblemRow {
        ProblemRow { metric_label: Some(label), ..self }
    }

    const fn alert(self, alert: &'static str) -> ProblemRow {
        ProblemRow { alert: Some(alert), ..self }
    }

    const fn remedy(self, remedy: &'static str) -> ProblemRow {
        ProblemRow { remedy: Some(remedy), ..self }
    }

    const fn test(self, name: &'static str) -> ProblemRow {
        ProblemRow { advice_test: Some(name), ..self }
    }
}
