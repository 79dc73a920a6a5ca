//! The rules that make the log safe. Each can be switched off, to see which history breaks then.
//! README.md states them in full.

/// Declares the rules: number, name, and what is true while it is on.
macro_rules! rules {
    ($($number:literal $rule:ident $says:literal,)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Rule {
            $(#[doc = $says] $rule,)*
        }

        impl Rule {
            pub const ALL: &[Rule] = &[$(Rule::$rule,)*];

            pub fn number(self) -> u32 {
                match self { $(Rule::$rule => $number,)* }
            }

            pub fn says(self) -> &'static str {
                match self { $(Rule::$rule => $says,)* }
            }
        }
    };
}

rules! {
    1 SuccessorSeals "a file ends where its successor begins; files off the chain are free",
    2 EpochChecked "what carries another epoch than its file is left over from an earlier use",
    3 ResetIsAFrame "a reset is a frame of its own, not a truncation",
    5 CheckpointSynced "the checkpoint is synced before it gets its name",
    6 DurableEndBelowCuts "the durable end never exceeds a cut that is not durable",
    7 TruncateLowersHighWatermark "a truncation lowers the high watermark",
    7 TruncateDropsSnapshots "a truncation drops the snapshots above it",
    8 SpillDurableOnly "only what is durable is spilled",
    8 SpillWaitsForCuts "a partition with an unfinished cut is not spilled",
    8 EntryCarriedOver "a partition with an unfinished cut keeps its checkpoint entry",
    9 CheckpointBeforeCut "files are cut after the checkpoint that no longer needs what goes",
    9 CutsSynced "a cut of files is durable before the recovery point rises again",
    10 LogStartFirst "segments go after the checkpoint that raises the log start",
    10 ProducersBeforeLogStart "a snapshot knows the producers of what goes below the log start",
    11 Tombstone "a removed partition leaves a tombstone in the checkpoint",
    12 RecycleAfterCheckpoint "a WAL file is free after the checkpoint that no longer needs it",
    12 RecycleOldestFirst "WAL files become free in order",
    13 AnswerAfterSync "nobody is told before the sync",
    13 FailedSyncEnds "a failed sync ends the process",
    13 IdleVoucher "when nothing waits, a group without frames vouches for the last one",
    14 CheckpointVouches "what the checkpoint covers was durable, whatever the WAL says",
    15 CutDiscards "everything behind a torn frame is discarded",
    15 DamageIsNotTorn "a bad frame that was vouched for is damage, not the log's end",
    16 FreshFile "a file of an earlier life is never written again",
    16 StartBeginsFile "a start begins a new file, with a group that vouches for what was kept",
    17 CutToRecoveryPoint "a start cuts segments to their recovery points",
    17 ReplayAboveSpilled "only frames above a partition's position are replayed",
    17 ProducersBelowStartDropped "an older snapshot's producers count only above the log start",
    18 DamageCheckpointed "damage is kept in the checkpoint",
    18 LostFramesSuspect "frames whose partition nobody knows make partitions suspect",
    18 LinkClears "a link that reaches across the loss clears a partition",
    19 RecoveryReadsTheDisk "a start syncs WAL files and forgets their pages before it reads them",
    20 RecoveryCheckpoints "a start writes its own checkpoint before it changes anything",
    20 FolderSyncedFirst "a start makes the checkpoint's name durable before it acts on it",
    22 FilesListed "a file is in the durable list of files before anything in it is told",
    22 HeaderInFile "a file has its header too, synced with its first group",
    22 HeaderRestored "a start writes the headers again that only the list has",
    22 BlankStamped "a file has a stamp beside its header, which beginning it does not touch",
    22 ListHasTwoPlaces "the newest list is never overwritten",
    22 ListedStays "a file is removed after the list that no longer names it",
    23 TwoCheckpoints "there are two copies of the checkpoint, in files of their own",
    23 BothBeforeUse "both copies are durable before anything relies on them",
    24 IdlePositionsRise "each checkpoint raises the position of partitions with nothing in flight",
    24 StopCloses "the last checkpoint of a clean stop says that no frame follows it",
    25 UnreadableIsDamage "what cannot be read is damaged, and the node goes on",
    25 NewSegmentBehindDamage "a segment whose last block cannot be read is not continued",
    25 FullDiskWritesAgain "a group that found no room is written again as it was",
    25 SpoiltRemoved "a free WAL file of which any block cannot be read is removed, not used",
    26 LossInCheckpoint "a loss is accepted by a checkpoint, not by a frame",
    26 LossRaisesEnd "an accepted loss raises the log's end above all that may have been told",
    27 UnbrokenLinkIsHole "a gap behind an unbroken link is a hole",
    27 BatchesLinked "each index entry says where the batch before ended",
    28 IndexTellsBatches "the index says which batches a segment holds",
    28 CutToBatches "a start and a truncation cut the last segment's file to its batches",
    28 ReusedFileMarked "a segment file that was used before counts as long",
    28 UnindexedBatchMarked "a file counts as long if a batch in it got no index entry",
    28 BegunRemoved "a segment that was begun and got no batch is removed",
    28 ReadersKeepFile "a file that somebody still reads is not used again",
    28 LinksKeepFile "a file with a second name is not used again",
    29 SyncAllWhereItWorks "`syncfs` is used only where it is known to sync",
    30 HeadersRepeated "each group repeats the frame headers of the group before",
    31 EndBeforeNextBatch "the recovery point is the log's end before the first batch not spilled",
    32 EarlyNameStays "an early file keeps its name until a checkpoint covers its frames",
    32 EarlyNotCut "an early file is not cut until a checkpoint covers its frames",
    32 EarlyNotOverwritten "an early file is not written over until a checkpoint covers its frames",
    33 EarlySynced "early batches are synced before anybody is told",
    34 EarlyNameDurable "an early file's name is durable before a frame points into it",
    34 EarlyNumberNew "no early file gets a number that a needed frame says",
    35 EarlyCompared "a start compares early batches with what their frames say",
    35 EarlyReadFromDisk "a start syncs early files and forgets their pages before it reads them",
    36 LongSegmentMarked "a long file is marked when its segment is closed",
    36 LongEndsWithIndex "in a marked segment, the index says where batches end",
    36 LongCutAgain "a file is synced before its mark goes, however short it looks",
    36 LostIndexEndsNothing "where such an index is lost, the log is read all the same",
    36 LongSkipsDamage "no batch is taken from a marked file for offsets known to be lost",
}

/// What the first release does not do. Later ones open its directories.
const NOT_IN_FIRST_RELEASE: [Rule; 6] = [
    Rule::FilesListed,
    Rule::BlankStamped,
    Rule::TwoCheckpoints,
    Rule::StopCloses,
    Rule::BatchesLinked,
    Rule::HeadersRepeated,
];

/// Which rules hold.
#[derive(Debug, Clone, Copy, Default)]
pub struct Rules {
    off: Option<Rule>,
    is_first_release: bool,
}

impl Rules {
    pub const ALL_ON: Rules = Rules { off: None, is_first_release: false };

    pub fn without(rule: Rule) -> Rules {
        Rules { off: Some(rule), is_first_release: false }
    }

    pub fn of_first_release(self) -> Rules {
        Rules { is_first_release: true, ..self }
    }

    pub fn are_of_first_release(self) -> bool {
        self.is_first_release
    }

    pub fn hold(self, rule: Rule) -> bool {
        let is_later = self.is_first_release && NOT_IN_FIRST_RELEASE.contains(&rule);
        self.off != Some(rule) && !is_later
    }
}
