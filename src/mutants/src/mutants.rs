//! Planted bugs, by which a simulation shows that its checks see what they are for.
//!
//! A bug is chosen at run time, for the thread that chooses it, in builds with the feature `mutants`; the places it is planted at
//! ask [`active`]. In every other build `active` is the constant `false` and nothing of them is compiled, which a test below and
//! one over the workspace's features (`tests/`) hold to.
//!
//! Planted in the engine, in the crates of the node and in the simulated client, one expression each. What each of them breaks is a promise of the module it is in.

macro_rules! mutants {
    ($($(#[doc = $about:literal])+ $variant:ident = $name:literal,)+) => {
        /// A bug.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Mutant {
            $($(#[doc = $about])+ $variant,)+
        }

        impl Mutant {
            /// All of them.
            pub const ALL: &[Self] = &[$(Self::$variant,)+];

            /// Its name.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                }
            }

            /// What it is, in one line.
            pub const fn about(self) -> &'static str {
                match self {
                    $(Self::$variant => concat!($($about,)+),)+
                }
            }
        }
    };
}

mutants! {
    /// A vote is given before it is durable.
    VoteUnsynced = "vote-unsynced",
    /// A replica's vote is not read back at a restart.
    VoteForgotten = "vote-forgotten",
    /// A replica gives its vote to two candidates of one term.
    VotesTwice = "votes-twice",
    /// A follower takes long appends however far its state machine is behind.
    BacklogUnbounded = "backlog-unbounded",
    /// An entry counts as durable when it is queued.
    AppendUnsynced = "append-unsynced",
    /// The journal's stage of a turn acknowledges a frame before it writes it.
    AcknowledgedAtSeal = "acknowledged-at-seal",
    /// Of the shards that have input in a turn, one is not visited.
    ShardSkipped = "shard-skipped",
    /// A frame is not synced.
    FrameUnsynced = "frame-unsynced",
    /// A failed sync is taken for a good one.
    FailedSyncIgnored = "failed-sync-ignored",
    /// A frame's checksum is not compared.
    ChecksumIgnored = "checksum-ignored",
    /// A commit mark may be durable before what it marks.
    CommitMarkEarly = "commit-mark-early",
    /// A log that is cut at its end is whole again after a restart.
    TruncationUnlogged = "truncation-unlogged",
    /// A segment is written over before a durable header says that it is dead.
    SegmentRecycledEarly = "segment-recycled-early",
    /// A follower acknowledges entries without having looked at them.
    AppendUnseen = "append-unseen",
    /// A leader acknowledges writes when it proposes them.
    ReplyBeforeCommit = "reply-before-commit",
    /// A write in doubt is called refused.
    DoubtRefused = "doubt-refused",
    /// A forwarded write that may have arrived is forwarded again.
    ForwardedTwice = "forwarded-twice",
    /// A proposal that was lost is called never sent.
    LossRefused = "loss-refused",
    /// The answers of an entry go to each other's writers.
    AnswersSwapped = "answers-swapped",
    /// Writes are acknowledged before a majority of the replicas votes.
    FewVoters = "few-voters",
    /// A read is served without asking whether this replica still leads.
    ReadUnconfirmed = "read-unconfirmed",
    /// A replica confirms whoever asks as its leader, whatever it has promised to others.
    ConfirmsAnybody = "confirms-anybody",
    /// Any reply of a follower's node confirms all rounds of a request.
    PingConfirms = "ping-confirms",
    /// A follower that a commit did not need is never sent more.
    PausedForEver = "paused-for-ever",
    /// An append is treated as a commit notification, which may be dropped.
    AppendDropped = "append-dropped",
    /// A follower acknowledges an append that has overtaken another.
    GapAcknowledged = "gap-acknowledged",
    /// A read is served by a round of its shard that began before it arrived.
    ReadJoinsRound = "read-joins-round",
    /// A read shares a confirmation that had begun before it came.
    ReadSharesLate = "read-shares-late",
    /// A follower does not wait until it has applied what the leader confirmed.
    ReadUnapplied = "read-unapplied",
    /// A leader trusts its lease where nobody has opted in to that.
    LeaseRead = "lease-read",
    /// A leader that may trust its lease trusts it to the end, by a clock that stands still with its machine.
    LeaseWithoutMargin = "lease-without-margin",
    /// A lease is counted from the arrival of the promises, not from the request for them.
    LeaseFromReply = "lease-from-reply",
    /// A follower votes and campaigns during its promise.
    PromiseBroken = "promise-broken",
    /// A replica that has restarted votes at once, whatever it had promised.
    PromiseForgotten = "promise-forgotten",
    /// A leader keeps its lease through a leadership transfer.
    LeaseKeptInTransfer = "lease-kept-in-transfer",
    /// A leader keeps its lease through a change of voters.
    LeaseKeptInChange = "lease-kept-in-change",
    /// A lease still covers the keys that a split has given away.
    LeaseKeptInSplit = "lease-kept-in-split",
    /// A native command runs under a number of the gateway instead of its client's, so that a retry runs again.
    CommandRunsAgain = "command-runs-again",
    /// The logged reply to a repeated native command publishes its messages again.
    RepeatPublishes = "repeat-publishes",
    /// The wait of a native blocking command takes an element, which is lost if the wait is cancelled.
    WaitTakesElement = "wait-takes-element",
    /// `MOVE` to another shard leaves the source usable while the copy is written.
    MoveKeepsSource = "move-keeps-source",
    /// A lease is judged by a reading of the clock from before the request arrived.
    LeaseClockEarly = "lease-clock-early",
    /// A write that has waited is executed after its deadline.
    DeadlineForgotten = "deadline-forgotten",
    /// A shard admits writes however long its queue has stood.
    QueueDelayIgnored = "queue-delay-ignored",
    /// A read's session token is not looked at.
    TokenIgnored = "token-ignored",
    /// A state that was the newest once is called fresh for ever.
    AgeForgotten = "age-forgotten",
    /// An older snapshot takes the place of a newer one.
    SnapshotNotMonotonic = "snapshot-not-monotonic",
    /// A snapshot older than the state is installed.
    SnapshotInstalledLate = "snapshot-installed-late",
    /// A snapshot gets its name before it is durable.
    SnapshotUnsynced = "snapshot-unsynced",
    /// A received snapshot gets its name before it is durable.
    ReceivedUnsynced = "received-unsynced",
    /// The table of sessions is left out of snapshots.
    SessionsNotInSnapshot = "sessions-not-in-snapshot",
    /// Times to live are left out of snapshots.
    TtlNotInSnapshot = "ttl-not-in-snapshot",
    /// Versions are left out of snapshots.
    VersionNotInSnapshot = "version-not-in-snapshot",
    /// The next replica id is left out of snapshots.
    IdNotInSnapshot = "id-not-in-snapshot",
    /// An entry that changes while an image is taken is not copied out first.
    ImageTorn = "image-torn",
    /// A node that comes back empty is given the replica id it had.
    ReplicaIdReused = "replica-id-reused",
    /// A founder forms a group without asking whether there is one.
    FormedUnasked = "formed-unasked",
    /// A leader takes votes by records that may be old.
    StaleMapAccepted = "stale-map-accepted",
    /// A group stays between two sets of voters where the leader that began the change is gone.
    JointLeft = "joint-left",
    /// A record is changed whatever it has become since it was looked at.
    RecordUncompared = "record-uncompared",
    /// A core keeps the replica that it gave to another core.
    GivenReplicaKept = "given-replica-kept",
    /// An entry is applied by its leader alone, now and then.
    FollowersSkip = "followers-skip",
    /// A leader evicts without the log.
    EvictionUnlogged = "eviction-unlogged",
    /// The budget is not kept to.
    BudgetIgnored = "budget-ignored",
    /// The budget coordinator sends its orders without having its leadership confirmed.
    OrdersUnconfirmed = "orders-unconfirmed",
    /// A shard's leader reports its budget before its leadership is confirmed.
    ReportUnconfirmed = "report-unconfirmed",
    /// A shard's leader accepts an order that an earlier budget coordinator has sent.
    EarlierOrderAccepted = "earlier-order-accepted",
    /// Shard time follows the leader's clock backwards.
    TimeBackwards = "time-backwards",
    /// An entry whose time is over is served until it is removed.
    ExpiredServed = "expired-served",
    /// A condition on a version is not looked at.
    ConditionIgnored = "condition-ignored",
    /// A transaction's comparisons are taken to hold.
    CompareIgnored = "compare-ignored",
    /// A step of a transaction runs whatever its condition says.
    StepConditionIgnored = "step-condition-ignored",
    /// A transaction that aborts keeps the writes of its earlier steps.
    AbortCommitted = "abort-committed",
    /// An entry that is to be pinned can be evicted.
    PinIgnored = "pin-ignored",
    /// Registrations get no grace after an outage.
    GraceForgotten = "grace-forgotten",
    /// An idle shard logs no heartbeats, so its registrations get a grace without an outage.
    IdlenessIsOutage = "idleness-is-outage",
    /// All writes of an entry have one version.
    PositionStuck = "position-stuck",
    /// A write that comes again is executed again.
    SessionReplayed = "session-replayed",
    /// A page of a scan begins behind the key it should begin with.
    CursorSkips = "cursor-skips",
    /// Watchers are not told of evictions.
    EvictionsUntold = "evictions-untold",
    /// A flush deletes in steps, between which other writes come.
    FlushInSteps = "flush-in-steps",
    /// Watchers are not told of the flush of a large database.
    FlushUntold = "flush-untold",
    /// A leader reports the keys of a flush as absent before it is committed.
    FlushSeenEarly = "flush-seen-early",
    /// A snapshot lacks the entries that are flushed while it is taken.
    FlushTearsSnapshot = "flush-tears-snapshot",
    /// An entry that was flushed is chosen for eviction.
    FlushedOffered = "flushed-offered",
    /// Every second new key is not added to a complete index of an ordered database.
    OrderMissesInserts = "order-misses-inserts",
    /// A deletion by prefix examines the entries of all databases.
    WalkUnconfined = "walk-unconfined",
    /// A replica that has stopped applying keeps its watchers.
    StalledWatchKept = "stalled-watch-kept",
    /// A change counts as later than the reads that have seen it.
    ChangePostdated = "change-postdated",
    /// A script counts as reading only the keys that it declares.
    ScriptReadsUnreported = "script-reads-unreported",
    /// An expiry is not announced if a write meets it.
    OverwrittenExpiryUntold = "overwritten-expiry-untold",
    /// A new key is reported as one that was there.
    CreationUntold = "creation-untold",
    /// The changes of a long unit do not name the entry that has ended it.
    UnitEndUnnamed = "unit-end-unnamed",
    /// A pattern without a literal start may not watch the keys of any database.
    OpenPatternUnnotified = "open-pattern-unnotified",
    /// Watchers are not told that a snapshot took the place of changes.
    SnapshotUntold = "snapshot-untold",
    /// A watch that is gone on with begins with what was told last.
    WatchRepeats = "watch-repeats",
    /// After a gap a live copy does not list the shards that splits have given keys of that shard.
    RelativeUnlisted = "relative-unlisted",
    /// A procedure's effects hold whatever index it read.
    JobUnguarded = "job-unguarded",
    /// A procedure that wrote nothing is answered before the entries that it saw are committed.
    EarlyReply = "early-reply",
    /// A key is reported absent although its removal is not committed.
    DirtyMiss = "dirty-miss",
    /// A read of a key that several uncommitted entries have written gets the value before the newest of them.
    NewestUndoRead = "newest-undo-read",
    /// A read-only transaction reads only its first key from the committed state.
    TransactionHalfRead = "transaction-half-read",
    /// A read starts beside an unanswered write of its own pipeline.
    ReadPassesOwnWrite = "read-passes-own-write",
    /// A follower applies the entries of an append before the leader has committed them.
    FollowerAheadOfCommit = "follower-ahead-of-commit",
    /// A leader's watchers get the changes of an entry when it is proposed.
    WatchAheadOfCommit = "watch-ahead-of-commit",
    /// Taking changes back leaves the oldest of them.
    UndoSkipped = "undo-skipped",
    /// A catalog stays although its log entry is taken back.
    CatalogNotUndone = "catalog-not-undone",
    /// A paused procedure goes on, and an entry is proposed, although the leader's term has changed since they ran.
    ProposalAcrossTerms = "proposal-across-terms",
    /// The retry of a procedure is not logged if it writes nothing.
    RetryUnlogged = "retry-unlogged",
    /// A snapshot that is taken inside a long unit leaves out what would undo it.
    UnitNotInSnapshot = "unit-not-in-snapshot",
    /// A new leader does not abort its predecessor's long unit.
    AbortForgotten = "abort-forgotten",
    /// A reader of a snapshot that was taken inside a long unit keeps the writes of that unit.
    UnitRestored = "unit-restored",
    /// The counts of keys include the writes of an open long unit.
    UnitCounted = "unit-counted",
    /// A replica without a leader serves the writes of an open long unit.
    UnitReadInOutage = "unit-read-in-outage",
    /// Keys of a long unit's slot are evicted while it runs.
    EvictedUnderUnit = "evicted-under-unit",
    /// The time of a long unit goes on until its first write.
    UnitTimeRuns = "unit-time-runs",
    /// Readers see keys expire that a long unit may still extend.
    ExpiryUnderUnit = "expiry-under-unit",
    /// Each part of a long unit has to fit the quota.
    PartsFitQuota = "parts-fit-quota",
    /// A long unit fails if its session has no room for its reply.
    EndNeedsRoom = "end-needs-room",
    /// Watchers of other databases wait for the end of a long unit.
    WatchersAwaitUnit = "watchers-await-unit",
    /// A large block waits for another slot's long unit.
    BlockAwaitsUnit = "block-awaits-unit",
    /// A write to a locked slot holds up the writes that were forwarded with it.
    BundleAwaitsUnit = "bundle-awaits-unit",
    /// A shard whose disk is full runs no procedure.
    FullDiskRefusesReads = "full-disk-refuses-reads",
    /// A split begins another incarnation of the cluster for its backups.
    SplitEndsIncarnation = "split-ends-incarnation",
    /// A procedure is logged without its session, so a retry is executed again.
    JobSessionless = "job-sessionless",
    /// The retry of a pipeline's chain is taken for a new request, so the chain runs twice.
    ChainRepeated = "chain-repeated",
    /// A procedure's reply is not stored in its session.
    JobReplyUnstored = "job-reply-unstored",
    /// A script over a limit keeps its writes.
    StoppedScriptKept = "stopped-script-kept",
    /// The commands of a pipeline share a version.
    UnitsShareVersion = "units-share-version",
    /// Watchers are told only of the first command of a pipeline.
    UnitsUntold = "units-untold",
    /// An entry of a `no-evict` database can be evicted.
    ProtectedEvicted = "protected-evicted",
    /// A database grows past its quota.
    QuotaIgnored = "quota-ignored",
    /// A producer that keeps being refused borrows the credit that workers have earned.
    ProducerBorrows = "producer-borrows",
    /// Writes that take no job may fill the whole reserve above a quota.
    TakersLockedOut = "takers-locked-out",
    /// A shard that has closed a database still takes its keys.
    ClosingIgnored = "closing-ignored",
    /// A shard closes a database of which it holds keys.
    OccupiedClosed = "occupied-closed",
    /// A read of the connected node's replica does not wait for the writes that the node has acknowledged.
    AcknowledgedIgnored = "acknowledged-ignored",
    /// A segment file that a crash left short is used as it is.
    ShortSegmentKept = "short-segment-kept",
    /// A frame must leave room for the reserve even in an empty segment.
    ReserveAlwaysKept = "reserve-always-kept",
    /// A founder that restarts as the only voter elects itself at once.
    FounderUndeferred = "founder-undeferred",
    /// A rolled-back voter is discarded although its group has no majority without it.
    NeededVoterDiscarded = "needed-voter-discarded",
    /// A replica that was once told that it votes never asks again.
    RemovalUnnoticed = "removal-unnoticed",
    /// A node with a wrong clock never campaigns.
    SkewedNeverCampaigns = "skewed-never-campaigns",
    /// A new leader executes writes before it has applied its predecessor's, so it makes no room for those.
    InheritedUncounted = "inherited-uncounted",
    /// A leader transfer that nobody takes is not repeated.
    TransferNotRepeated = "transfer-not-repeated",
    /// A shard is not handed to a leaving node, even if no other is to have it.
    LeavingNeverLeads = "leaving-never-leads",
    /// Without a majority of equal files, an empty shard takes the limits in its leader's file.
    OwnFileImposed = "own-file-imposed",
    /// A leader's backoff outlasts its follower's return.
    BackoffKept = "backoff-kept",
    /// A leader purges the log behind the snapshot that it is sending.
    LogNotHeld = "log-not-held",
    /// Writers are never slowed for a replica that catches up.
    CatchUpOutrun = "catch-up-outrun",
    /// A leader reads its second append to a follower that has returned before the first has ended the backoff.
    ReadAheadInBackoff = "read-ahead-in-backoff",
    /// A leader and the follower that asks it for a read index count as a majority, however many voters there are.
    PairIsMajority = "pair-is-majority",
    /// The core that a client uses calls the leader itself, wherever the shard is on this node.
    AnyCoreForwards = "any-core-forwards",
    /// A simulated client takes a write for in doubt although the node has said that it was not executed.
    ShutdownUnheeded = "shutdown-unheeded",
    /// A node whose disk is full goes on leading.
    FullDiskLeads = "full-disk-leads",
    /// A node whose disk completes no write goes on leading.
    HungDiskLeads = "hung-disk-leads",
    /// A node follows its own wall clock until a majority agrees with it, whatever the other clocks say.
    UnconfirmedClockFollowed = "unconfirmed-clock-followed",
    /// A forward step of the wall clocks advances the shards' time once it is accepted.
    ClockStepCounted = "clock-step-counted",
    /// A shard's time that is behind the wall clock is not logged, so it catches up after a restart.
    ClockLagUnlogged = "clock-lag-unlogged",
    /// A node with a wrong clock hands its leaderships to nodes that hand them back.
    ClocksTradeLeaders = "clocks-trade-leaders",
    /// The idle shards of a stuck core are not woken.
    StuckCoreKeepsShards = "stuck-core-keeps-shards",
    /// The replicas of a node whose disk has failed are not rebuilt while its process lives.
    FailedDiskKeepsReplicas = "failed-disk-keeps-replicas",
    /// The time for which most nodes have shared a fault counts towards the rebuilding of each node's replicas.
    SharedFaultCounted = "shared-fault-counted",
    /// A hang of a disk counts towards the rebuilding of its replicas for as long as the node stays unfit after it.
    EndedFaultCounted = "ended-fault-counted",
    /// A replica's replacement goes on after its node has recovered.
    RebuildNeverCancelled = "rebuild-never-cancelled",
    /// A node that writes nothing counts as one with a fast disk.
    IdleDiskFast = "idle-disk-fast",
    /// A node that mostly waits for a processor goes on leading.
    StarvedNodeLeads = "starved-node-leads",
    /// A node is unready for a fault that most nodes have.
    SharedFaultUnready = "shared-fault-unready",
    /// A node that shuts down does not wait for its leaderships to move.
    HandOverUnawaited = "hand-over-unawaited",
    /// A node gets its leaderships back however often it fails.
    FlapsForgotten = "flaps-forgotten",
    /// A silent node is down only after the failure detector's timeout, whoever else finds it silent.
    SilenceAwaited = "silence-awaited",
    /// The followers of a dead leader campaign at a fixed interval, even while an election is under way.
    ElectionInterrupted = "election-interrupted",
    /// A node with a replica of the controller never asks for newer records.
    MemberNeverPulls = "member-never-pulls",
    /// A node reports that it has joined although its disk has not taken the records.
    JoinUnpersisted = "join-unpersisted",
    /// An administrator's request that arrives late changes newer records.
    LateOrderObeyed = "late-order-obeyed",
    /// A lost shard restarts from its survivor with the longest log, although another has entries of a later term.
    SurvivorChosenByLength = "survivor-chosen-by-length",
    /// A surviving replica is discarded before the shard has restarted from the chosen one.
    SurvivorDiscardedEarly = "survivor-discarded-early",
    /// A lost shard restarts from the state in its survivor's memory, although that was freed for a snapshot.
    EmptiedSurvivorSeeded = "emptied-survivor-seeded",
    /// A node of a cache serves on after its lease from the controller has ended.
    CacheServesUnleased = "cache-serves-unleased",
    /// A lost shard of a cache starts on its new node before the old node's lease has ended.
    SuccessorUnfenced = "successor-unfenced",
    /// A delete of a cache's failed shard is acknowledged like a miss, while the old owner can return.
    DeleteBeforeVerdict = "delete-before-verdict",
    /// A node of a cache serves a shard although it knows that the shard is suspended.
    SuspendedShardServes = "suspended-shard-serves",
    /// A node of a cache that returns keeps and serves its replica of a shard that was recreated meanwhile.
    LostShardKept = "lost-shard-kept",
    /// A lost shard of a cache starts at the same version every time.
    CacheVersionsRestart = "cache-versions-restart",
    /// While clocks disagree without a majority, the earliest one dates the versions of a recreated shard.
    EarliestClockDatesRecovery = "earliest-clock-dates-recovery",
    /// A recreated shard starts with its share from before the splits, which is more than the coordinator has reserved.
    RecreatedShareUnsplit = "recreated-share-unsplit",
    /// The only voter of a cache's shard writes without a log while a new replica joins.
    UnloggedDuringMove = "unlogged-during-move",
    /// The index of a cache's shard overtakes the clock, so that a loss of the shard would repeat its versions.
    IndexUnpaced = "index-unpaced",
    /// Writes that skip the log are not recorded for watchers.
    UnloggedUnwatched = "unlogged-unwatched",
    /// A node of a cache stops without moving its shards to other nodes.
    StopUnevacuated = "stop-unevacuated",
    /// An empty node of a declared cache takes silent nodes for empty, and bootstraps a second cache during a partition.
    SecondCacheBootstrapped = "second-cache-bootstrapped",
    /// Nodes of two bootstraps of one cache accept each other as peers.
    HistoriesMixed = "histories-mixed",
    /// A node that was removed from a cache joins it again by itself.
    RemovedNodeRejoins = "removed-node-rejoins",
    /// A node of a cache stops without handing over its vote in the controller.
    StopKeepsVote = "stop-keeps-vote",
    /// A member of a cache's controller that has handed over its vote does so again, when its successor returns with an empty directory.
    VoteHandedOverTwice = "vote-handed-over-twice",
    /// A member of a cache's controller serves without a lease although it has accepted a change of the members.
    BothHalvesServe = "both-halves-serve",
    /// A member of a cache's controller serves without a lease although its log has the recreation of a shard.
    UnappliedRecreationIgnored = "unapplied-recreation-ignored",
    /// A node enforces an access policy only once its disk has stored it.
    PolicyAwaitsDisk = "policy-awaits-disk",
    /// A node that could not store its records trusts its stored access policy after a restart.
    OutdatedPolicyTrusted = "outdated-policy-trusted",
    /// A node never looks for a relay to a peer that it cannot reach.
    NeverRelayed = "never-relayed",
    /// A node answers `Moved` to a client that has asked it to forward the request.
    ForwardIgnored = "forward-ignored",
    /// A replica never asks the others for the changes that a watcher has missed.
    HistoryUnfetched = "history-unfetched",
    /// A replica that is cut off keeps its watchers.
    IsolatedWatchKept = "isolated-watch-kept",
    /// A simulated client never learns that a node cannot be reached.
    UnreachableAwaited = "unreachable-awaited",
    /// An edit that only removes elements is not applied.
    RemovalUnapplied = "removal-unapplied",
    /// A leader does not notice that a collection has changed on which clients are blocked.
    WakeLost = "wake-lost",
    /// A blocked client gets its element before its pop is committed.
    WaiterAnsweredEarly = "waiter-answered-early",
    /// `EXEC` succeeds under another leader than the one that answered its `WATCH` unconfirmed.
    WatchOutlivesTerm = "watch-outlives-term",
    /// A shard forgets the keys that it has removed, so `WATCH` misses one that was created and deleted.
    RemovalForgotten = "removal-forgotten",
    /// A command or block of one slot runs key by key if it is too large for a transaction.
    LargeBlockGathered = "large-block-gathered",
    /// A command or block that has to be atomic runs key by key across slots.
    ConditionGathered = "condition-gathered",
    /// A pipelined read is answered from an older state than the read before it.
    OverlapUnchecked = "overlap-unchecked",
    /// A core answers `CLIENT LIST` and `CLIENT KILL` while a connection is on its way to it.
    VisitMissesMove = "visit-misses-move",
    /// A node goes on trusting a promise of silence that was withdrawn.
    WithdrawalIgnored = "withdrawal-ignored",
    /// A leadership moves without a hold of the Redis clients' writes.
    MoveUnheld = "move-unheld",
    /// A key that changes while the child of a split is prepared counts there with its old value.
    ChangeNotCounted = "change-not-counted",
    /// A key that changes after a pre-copy has sent it is not sent again.
    ChangeNotResent = "change-not-resent",
    /// The receiver of a pre-copy is not told of the entries that have gone.
    RemovalNotSent = "removal-not-sent",
    /// Writers that outrun a pre-copy are not slowed.
    PrecopyOutrun = "precopy-outrun",
    /// A parent's log is purged before its child is saved.
    ParentNotHeld = "parent-not-held",
    /// The child of a split gives up its seed while the parent moves between two cores.
    SeedForgoneEarly = "seed-forgone-early",
    /// A replica that has skipped a division by a snapshot starts an empty child.
    ChildStartsEmpty = "child-starts-empty",
    /// A node that has skipped a division by a snapshot leaves its voter in the child unused.
    LateVoterUnused = "late-voter-unused",
    /// A node whose parent lags gives up the child's first state, although the child has no majority without it.
    SeedForgoneUnchecked = "seed-forgone-unchecked",
    /// A node that restarts begins the delay of automatic splits again.
    RestartDelaysSplits = "restart-delays-splits",
    /// A watcher learns of a split only with its next periodic mark.
    SplitUnmarked = "split-unmarked",
    /// A new replica fetches the history of watches only when a watcher asks for it.
    HistoryLeftBehind = "history-left-behind",
    /// A Redis listener follows only the shards of which its node has a replica.
    ChangesUnpolled = "changes-unpolled",
    /// A shard that was split takes the whole of its former part of a quota, whatever the other half holds.
    QuotaOvercommitted = "quota-overcommitted",
    /// The slots of a shard are checked when a write arrives, and not when it is applied.
    RangeUnchecked = "range-unchecked",
    /// A sealed shard applies the writes that were on their way.
    SealIgnored = "seal-ignored",
    /// The child of a split starts without the parent's sessions.
    ChildSessionsDropped = "child-sessions-dropped",
    /// A snapshot leaves out which slots a shard has.
    RangeNotInSnapshot = "range-not-in-snapshot",
    /// Watchers are told of pruned entries as deleted.
    PruningTold = "pruning-told",
    /// Pruning removes nothing.
    LeftoversKept = "leftovers-kept",
    /// The child of a split serves a session read whose token is its parent's.
    ParentTokenAccepted = "parent-token-accepted",
    /// A parent lists the keys that it has kept before the map shows its child.
    ListedOnOldMap = "listed-on-old-map",
    /// The budget that a parent has given to its child is lent to others before the child is published.
    ChildUnreserved = "child-unreserved",
    /// The child of a split goes on at its own log's index, however far the parent's was.
    ChildIndexRestarts = "child-index-restarts",
    /// A sealed shard stores its refusal of a write as the session's reply.
    RefusalStored = "refusal-stored",
    /// A frame is written with the room that was kept for commit marks, where the next frame begins.
    FrameOverlong = "frame-overlong",
    /// The zeros that go ahead of the frames reach one that was written.
    FrameZeroed = "frame-zeroed",
    /// A snapshot that was refused from one leader is reported to the next as installed.
    RefusalReportedInstalled = "refusal-reported-installed",
    /// A replica that has stopped still takes the state of a snapshot.
    StoppedInstalls = "stopped-installs",
    /// A leader goes on waiting for a learner that was removed, and admits no other from its node.
    LeftLearnerAwaited = "left-learner-awaited",
    /// A leaving node is gone while a leader with an older record may still give it a vote.
    GoneEarly = "gone-early",
    /// A simulated client closes a connection on which other requests are still to be answered.
    SharedConnectionClosed = "shared-connection-closed",
    /// The simulated administrator passes over a node whose connection ended with its restart.
    RestartedNodeSkipped = "restarted-node-skipped",
}

/// Whether this build has the bugs.
pub const PLANTED: bool = cfg!(feature = "mutants");

#[cfg(feature = "mutants")]
thread_local! {
    static CHOSEN: std::cell::Cell<Option<Mutant>> = const { std::cell::Cell::new(None) };
}

/// Chooses the bug that this thread's code has from now on.
#[cfg(feature = "mutants")]
pub fn choose(mutant: Option<Mutant>) {
    CHOSEN.set(mutant);
}

/// Whether the code that runs has this bug.
#[cfg(feature = "mutants")]
#[inline]
pub fn active(mutant: Mutant) -> bool {
    CHOSEN.get() == Some(mutant)
}

/// Whether the code that runs has this bug: none does.
#[cfg(not(feature = "mutants"))]
#[inline]
pub const fn active(_: Mutant) -> bool {
    false
}

/// Requires a script to panic with a bug planted.
///
/// # Panics
/// If the script passes.
#[cfg(feature = "mutants")]
pub fn fails_with(bug: Mutant, script: impl Fn()) {
    choose(Some(bug));
    let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(script));
    choose(None);
    assert!(outcome.is_err(), "it passes with the planted bug {}", bug.name());
}

/// Names tests of the enclosing module, each with the bugs under which it must fail. With the feature `mutants` that gives a test
/// `planted::TEST::BUG` for each, which `tests/simulation/mutants` counts.
#[macro_export]
macro_rules! planted {
    ($($test:ident: $($bug:ident)|+,)+) => {
        #[cfg(feature = "mutants")]
        #[allow(non_snake_case, reason = "a test is named after its bug")]
        mod planted {
            $(mod $test {
                $(#[test]
                fn $bug() {
                    $crate::mutants::fails_with($crate::mutants::Mutant::$bug, super::super::$test);
                })+
            })+
        }
    };
}

/// Whether what a snapshot holds is wrong: what would notice must not, so that the consequences show.
#[inline]
pub fn corrupts_snapshots() -> bool {
    active(Mutant::SessionsNotInSnapshot)
        || active(Mutant::UnitNotInSnapshot)
        || active(Mutant::TtlNotInSnapshot)
        || active(Mutant::VersionNotInSnapshot)
        || active(Mutant::IdNotInSnapshot)
        || active(Mutant::RangeNotInSnapshot)
        || active(Mutant::ImageTorn)
}

#[cfg(not(feature = "mutants"))]
const _: () = assert!(!PLANTED && !active(Mutant::VoteUnsynced), "known when it is compiled");

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_build_without_the_feature_has_no_bugs() {
        let any = Mutant::ALL.iter().any(|mutant| active(*mutant));
        assert!(!any, "none is chosen");
    }

    #[test]
    fn bugs_are_told_apart() {
        let names: BTreeSet<_> = Mutant::ALL.iter().map(|mutant| mutant.name()).collect();
        assert_eq!(names.len(), Mutant::ALL.len());
    }
}
