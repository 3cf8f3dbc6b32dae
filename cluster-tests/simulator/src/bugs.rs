//! Bugs injected on purpose at the boundaries of the real state machines, to show that the simulator finds them.

/// A deliberately injected bug. The variant names are the values of the `HOMING_BUG` environment variable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Bug {
    /// Home executes calls from stale bodies.
    NobodyIsFenced,
    /// After its warden dies, home grants epochs that it has granted before.
    EpochsAreReused,
    /// The record of an epoch never reaches the disk.
    EpochIsNotRecorded,
    /// A repeated call is executed again.
    RepeatsAreExecuted,
    /// A migration clears the cache of replies.
    RepliesAreForgotten,
    /// All threads share one thread's reply cache.
    RepliesAreShared,
    /// A repeated call gets no reply if it has already been executed.
    RepliesAreSentOnce,
    /// A body never resends a call.
    CallsAreSentOnce,
    /// A reply wakes the wrong thread.
    WrongThread,
    /// The source is discarded at the commit, before the target runs.
    DiscardBeforeRuns,
    /// Home executes calls before it knows which body is current.
    TakenBackAfterCalls,
    /// A guest ignores the request to resume after a failed migration.
    GoOnIsForgotten,
    /// A body runs before home has committed.
    StartOnAccepted,
    /// The source reports that it has stopped, but keeps running.
    SourceRunsOn,
    /// All threads but the last one stop.
    OneThreadRunsOn,
    /// The digest of a received image is not verified.
    DamageIsAccepted,
    /// A delayed stop request is obeyed regardless of its epoch.
    LateStopIsObeyed,
    /// Messages for a dead warden are delivered to the next warden on that node.
    AnyIncarnationReceives,
    /// Calls in progress are dropped in a migration.
    CallsStayBehind,
    /// Call sequence numbers restart after a migration.
    SeqRestarts,
    /// A body keeps computing for 1.2 times the lease.
    LeaseIsTooLong,
    /// A body that cannot reach home is never killed.
    LeaseNeverEnds,
    /// A body that was frozen for lack of contact is never resumed.
    HoldIsForever,
    /// A body keeps running after its warden has died.
    BodyOutlivesWarden,
    /// The death of any guest warden is mistaken for the death of the current one.
    AnyDeathCounts,
    /// The job of a lost family stays in the running state.
    LossIsSilent,
    /// A lost family is restarted at home from its last image.
    SecondBody,
    /// A request that arrives during a migration replaces the original requester.
    AskerIsForgotten,
    /// Home commits without waiting for the target to accept the image.
    CommitBeforeAccepted,
    /// A home starts a task before the queue has assigned it.
    TasksAreNotAskedFor,
    /// A restarted agent loses the task records of its predecessor.
    RecordsDieWithAgent,
    /// The result of a task is never reported to the queue.
    EndsAreNotReported,
    /// A client that retries a request gives it a new ID.
    RepeatsAreNew,
    /// A family stays covered after an effect.
    RecoveryIgnoresEffects,
    /// A recovered family runs in the epoch of its lost body.
    RecoveryKeepsEpoch,
    /// An image becomes the recovery point although it lacks the result of a call that home has executed.
    PointOmitsCall,
}

impl Bug {
    /// All injectable bugs.
    pub const ALL: [Bug; 36] = [
        Bug::NobodyIsFenced,
        Bug::EpochsAreReused,
        Bug::EpochIsNotRecorded,
        Bug::RepeatsAreExecuted,
        Bug::RepliesAreForgotten,
        Bug::RepliesAreShared,
        Bug::RepliesAreSentOnce,
        Bug::CallsAreSentOnce,
        Bug::WrongThread,
        Bug::DiscardBeforeRuns,
        Bug::TakenBackAfterCalls,
        Bug::GoOnIsForgotten,
        Bug::StartOnAccepted,
        Bug::SourceRunsOn,
        Bug::OneThreadRunsOn,
        Bug::DamageIsAccepted,
        Bug::LateStopIsObeyed,
        Bug::AnyIncarnationReceives,
        Bug::CallsStayBehind,
        Bug::SeqRestarts,
        Bug::LeaseIsTooLong,
        Bug::LeaseNeverEnds,
        Bug::HoldIsForever,
        Bug::BodyOutlivesWarden,
        Bug::AnyDeathCounts,
        Bug::LossIsSilent,
        Bug::SecondBody,
        Bug::AskerIsForgotten,
        Bug::CommitBeforeAccepted,
        Bug::TasksAreNotAskedFor,
        Bug::RecordsDieWithAgent,
        Bug::EndsAreNotReported,
        Bug::RepeatsAreNew,
        Bug::RecoveryIgnoresEffects,
        Bug::RecoveryKeepsEpoch,
        Bug::PointOmitsCall,
    ];
}
