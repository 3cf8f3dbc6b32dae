//! The cases of `programs/transparency`, and what homing must do in each to preserve native behaviour.

/// The expected outcome when a program is migrated at each of its pause points ("stations").
#[derive(Clone, Copy, Debug)]
pub(crate) enum ExpectedOutcome {
    /// The program migrates to every target and stays there.
    Moves,
    /// The program migrates, then comes home by itself for this reason.
    ComesHome(&'static str),
    /// The migration is refused with this message.
    Refused(&'static str),
}

use ExpectedOutcome::{ComesHome, Moves, Refused};

pub(crate) type Case = (&'static str, ExpectedOutcome);

/// The cases of each source file that share a cluster.
pub(crate) const GROUPS: &[(&str, &[Case])] = &[
    ("calls", CALLS),
    ("files", FILES),
    ("mappings", MAPPINGS),
    ("memory", MEMORY),
    ("sharing", SHARING),
    ("process", PROCESS),
    ("signals", SIGNALS),
    ("crashes", CRASHES),
    ("transfers", TRANSFERS),
    ("permissions", PERMISSIONS),
];

/// The cases that have a test each, because they take long, depend on the kernel, or have their own choice of restrictions.
pub(crate) const SEPARATE: &[Case] = &[
    ("queue_notifies_a_thread", ComesHome("mq_notify")),
    ("guard_page_arguments", Moves),
    ("file_is_free_after_munmap", Moves),
    ("own_memory_as_a_file", ComesHome("/proc/self/mem")),
    ("guard_pages", Moves),
    ("guard_pages_in_files", Moves),
    ("droppable_memory", Moves),
    ("part_of_a_huge_page", ComesHome("a private mapping of a file that may change")),
    ("list_of_mappings", Moves),
    ("named_memory_after_an_exit", Moves),
    ("memfd_opened_through_proc", ComesHome("shared memory that others open")),
    ("unlinked_memory_opened_through_proc", ComesHome("shared memory that others open")),
    ("own_process_numbers", Refused("first process of a container")),
    ("own_time_namespace", Moves),
    ("time_namespace_for_children", Refused("a time namespace for its children")),
    ("state_after_an_exec", Moves),
    ("signal_ends_a_continued_transfer", Moves),
    ("mapped_file_becomes_executable", Moves),
    ("generated_code_before_mdwe", Moves),
    ("writable_code_before_mdwe", Refused("both writable and executable")),
    ("restrictions_hold", Moves),
    ("timeouts_through_a_return", Moves),
    ("timeouts_through_two_departures", Moves),
];

const CALLS: &[Case] = &[
    ("socket_filter", ComesHome("setsockopt with level 1, option 26")),
    ("list_of_interfaces", Moves),
    ("ethtool", Moves),
    ("other_ethtool_request", ComesHome("ioctl with SIOCETHTOOL")),
    ("command_that_lies_about_its_size", ComesHome("ioctl with command 0x400454ca")),
    ("zero_copy", ComesHome("sendto with MSG_ZEROCOPY")),
    ("large_reads_of_devices", Moves),
    ("wait_for_a_whole_message", ComesHome("recvmsg with descriptor 3, flags 0x100")),
    ("large_write_through_a_hop", Moves),
    ("large_append_before_an_exec", Moves),
    ("large_file_transfers_under_a_timer", Moves),
    ("large_transfers_keep_bytes_and_offsets", Moves),
    ("append_below_256_kib", Moves),
    ("append_of_256_kib", ComesHome("write")),
    ("large_datagram_sent", ComesHome("a write of more than 256 KiB that must stay whole")),
    ("large_datagram_received", ComesHome("recvfrom with descriptor 3, a buffer of 1048576 bytes")),
    ("direct_vectors", Moves),
    ("long_poll", Moves),
    ("file_handle", Moves),
    ("buffer_that_ends_early", ComesHome("uname with a partly inaccessible buffer in argument 1")),
    ("protected_arguments", Moves),
    ("protected_anonymous_arguments", Moves),
    ("buffer_that_is_protected_during_a_call", Moves),
    ("trap_for_cpuid_away", ComesHome("arch_prctl with option 0x1012")),
    ("trap_for_rdtsc_in_a_thread", Refused("PR_SET_TSC")),
    ("dispatch_of_system_calls", Refused("its own system calls")),
    ("memory_policy_without_nodes", Moves),
    ("memory_policy_with_nodes", ComesHome("mbind with mode 2, flags 0x0")),
];

const FILES: &[Case] = &[
    ("write_behind_a_mapping", ComesHome("mmap of a shared writable file")),
    ("store_after_mprotect", ComesHome("mmap of a shared writable file")),
    ("write_through_an_earlier_descriptor", ComesHome("mmap of a shared writable file")),
    ("write_through_a_later_descriptor", ComesHome("a mapped file that others write")),
    ("write_by_a_child_behind_a_mapping", ComesHome("mmap of a shared writable file")),
    ("shared_mapping_of_a_file_without_writers", Moves),
];

const MAPPINGS: &[Case] = &[
    ("shared_mapping_beside_a_private_one", ComesHome("mmap of a shared writable file")),
    ("lock_ends_when_mremap_replaces_its_mapping", ComesHome("mremap over a file mapping")),
    ("lease_ends_with_its_process", Moves),
    ("threads_reuse_the_addresses_of_files", Moves),
    ("writer_at_home_that_does_not_block", ComesHome("a mapped file that others write")),
    ("own_writer_that_does_not_block", ComesHome("a mapped file that others write")),
    ("large_read_only_file_in_memory", Moves),
    ("large_file_in_memory_that_is_written_later", ComesHome("a mapped file that others write")),
    ("counters_of_a_java_machine", Moves),
    ("errors_of_mmap", Moves),
    ("sealed_memory_stays_read_only", Moves),
    ("memory_with_a_sealed_size_ends_within_a_page", Moves),
    ("read_only_file_after_two_moves", ComesHome("mprotect of a shared file mapping")),
    ("read_only_file_that_was_mapped_away", ComesHome("mprotect of a shared file mapping")),
    ("many_read_only_files", ComesHome("mprotect of a shared file mapping")),
    ("memory_near_a_read_only_file_becomes_writable", Moves),
    ("filter_for_all_threads", ComesHome("seccomp")),
];

const MEMORY: &[Case] = &[
    ("file_that_others_write", ComesHome("a mapped file that others write")),
    ("sealed_memory", ComesHome("mseal")),
    ("sparse_memory", Moves),
    ("many_mappings", Moves),
    ("too_many_mappings", Refused("at most 30,000")),
    ("too_many_mappings_that_were_made_away", ComesHome("shmdt")),
    ("stack_that_grows_during_a_move", Moves),
    ("private_pages_of_a_truncated_file", Moves),
    ("advice_and_copies_at_fork", Moves),
    ("advice_given_and_withdrawn", Moves),
    ("query_of_a_mapping", ComesHome("ioctl with PROCMAP_QUERY")),
    ("locked_memory", Moves),
    ("limit_on_locked_memory", Moves),
    ("code_with_a_protection_key", Moves),
    ("future_locks_away", ComesHome("mlockall with MCL_FUTURE")),
    ("future_locks_at_home", Refused("mlockall with MCL_FUTURE")),
    ("forks_while_pages_come", Moves),
    ("bounds_of_the_stack", Moves),
    ("resident_memory", Moves),
];

const SHARING: &[Case] = &[
    ("memory_that_nobody_has_mapped", Moves),
    ("memory_that_is_read_before_it_is_written", Moves),
    ("memory_with_content_that_many_map_at_once", Moves),
    ("named_memory_that_many_open_at_once", Moves),
    ("memory_that_is_unmapped_on_its_way", Moves),
    ("memory_that_is_shared_on_its_way", Moves),
    ("named_memory_after_a_kill", Moves),
    ("data_ranges_of_shared_memory", ComesHome("lseek")),
    ("shared_memory_is_given_back", Moves),
    ("removed_segment", Moves),
    ("segment_that_others_can_attach", Refused("with IPC_RMID or `ipcrm -m ")),
    ("child_with_the_same_memory", ComesHome("clone with CLONE_VM")),
];

const PROCESS: &[Case] = &[
    ("first_thread_ends", ComesHome("the end of its first thread")),
    ("limit_on_addresses", Moves),
    ("limit_on_processor_time", Refused("ulimit -t")),
    ("large_stack", Moves),
    ("affinity_and_policy", Moves),
    ("name_of_a_thread", Moves),
    ("masks_that_change_at_a_move", Moves),
    ("own_processor_time", Moves),
    ("processor_time_never_steps_back", Moves),
    ("time_of_children", Moves),
    ("permitted_registers", Moves),
];

const SIGNALS: &[Case] = &[
    ("pending_signals", Moves),
    ("order_of_signals_for_the_process", Moves),
    ("order_of_signals_for_a_thread", Moves),
    ("thousands_of_signals_that_wait", Moves),
    ("signals_that_an_action_would_drop", Moves),
    ("signal_that_a_call_blocks", Moves),
    ("masks_of_calls_end_with_them", Moves),
    ("mask_of_a_call_outlasts_a_move", Moves),
    ("ignored_signal_that_another_thread_takes", Moves),
    ("short_counts_that_no_signal_causes", Moves),
    ("handler_for_one_signal_only", Moves),
    ("sigwait_inside_a_handler", ComesHome("a blocked signal that is pending at its guest")),
    ("sigpending_inside_a_handler", ComesHome("a blocked signal that is pending at its guest")),
    ("handler_for_sigstop", Moves),
    ("ignored_trap", Moves),
    ("ignored_trap_is_reported_and_inherited", Moves),
];

const CRASHES: &[Case] = &[
    ("core_of_a_fault", ComesHome("a core dump after signal 11")),
    ("core_of_a_thread", ComesHome("a core dump after signal 11")),
    ("core_of_an_abort", ComesHome("a core dump after signal 6")),
    ("peak_memory_of_children", Moves),
];

const TRANSFERS: &[Case] = &[
    ("transfers_that_block_at_home", Moves),
    ("transfers_that_block_away", Moves),
    ("transfers_with_ignored_signals", Moves),
    ("transfers_of_many_datagrams", Moves),
    ("transfers_that_never_block", Moves),
    ("reset_ends_a_continued_transfer", Moves),
    ("transfers_whose_descriptor_is_reused", Moves),
    ("blocked_receive_with_a_control_buffer", Refused("which a stop could cut short")),
    ("later_receive_with_a_control_buffer", ComesHome("recvmsg with MSG_WAITALL and a control buffer")),
];

const PERMISSIONS: &[Case] = &[
    ("memory_of_a_child_that_becomes_undumpable", Moves),
    ("memory_of_a_parent_outside_a_landlock_domain", Moves),
    ("memory_deny_write_execute", Moves),
];
