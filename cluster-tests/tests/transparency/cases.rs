//! The cases of `programs/transparency`, and what homing does for each to keep it exact.

/// What becomes of a program that is told to move at each of its stations.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Course {
    /// It goes wherever it is sent, and stays there.
    Moves,
    /// It leaves, and comes home by itself for this.
    ComesHome(&'static str),
    /// It is refused with these words.
    Stays(&'static str),
}

use Course::{ComesHome, Moves, Stays};

pub(crate) const ALL: &[(&str, Course)] = &[
    // calls.c
    ("socket_filter", ComesHome("setsockopt with level 1, option 26")),
    ("queue_notifies_a_thread", ComesHome("mq_notify")),
    ("list_of_interfaces", Moves),
    ("ethtool", Moves),
    ("other_ethtool_request", ComesHome("ioctl with SIOCETHTOOL")),
    ("command_that_lies_about_its_size", ComesHome("ioctl with command 0x400454ca")),
    ("zero_copy", ComesHome("sendto with MSG_ZEROCOPY")),
    ("large_reads_of_devices", Moves),
    ("wait_for_a_whole_message", ComesHome("recvmsg with descriptor 3, flags 0x100")),
    ("large_write_through_a_hop", Moves),
    ("large_append_before_an_exec", Moves),
    ("large_datagram_sent", ComesHome("a write of more than 256 KiB that must stay whole")),
    ("large_datagram_received", ComesHome("recvfrom with descriptor 3, a buffer of 1048576 bytes")),
    ("direct_vectors", Moves),
    ("long_poll", Moves),
    ("file_handle", Moves),
    ("buffer_that_ends_early", ComesHome("uname with a partly inaccessible buffer in argument 1")),
    ("protected_arguments", Moves),
    ("buffer_that_is_protected_during_a_call", Moves),
    ("memory_policy_without_nodes", Moves),
    ("memory_policy_with_nodes", ComesHome("mbind with mode 2, flags 0x0")),
    // files.c
    ("write_behind_a_mapping", ComesHome("mmap of a shared writable file")),
    ("store_after_mprotect", ComesHome("mmap of a shared writable file")),
    ("write_through_an_earlier_descriptor", ComesHome("mmap of a shared writable file")),
    ("write_through_a_later_descriptor", ComesHome("a mapped file that others write")),
    ("write_by_a_child_behind_a_mapping", ComesHome("mmap of a shared writable file")),
    ("shared_mapping_of_a_file_without_writers", Moves),
    // mappings.c
    ("file_is_free_after_munmap", Moves),
    ("lease_ends_with_its_process", Moves),
    ("threads_reuse_the_addresses_of_files", Moves),
    ("writer_at_home_that_does_not_block", ComesHome("a mapped file that others write")),
    ("own_writer_that_does_not_block", ComesHome("a mapped file that others write")),
    ("large_read_only_file_in_memory", Moves),
    ("large_file_in_memory_that_is_written_later", ComesHome("a mapped file that others write")),
    ("counters_of_a_java_machine", Moves),
    ("errors_of_mmap", Moves),
    ("sealed_memory_stays_read_only", Moves),
    // memory.c
    ("file_that_others_write", ComesHome("a mapped file that others write")),
    ("own_memory_as_a_file", ComesHome("/proc/self/mem")),
    ("sealed_memory", ComesHome("mseal")),
    ("sparse_memory", Moves),
    ("many_mappings", Moves),
    ("too_many_mappings", Stays("no more than 30,000")),
    ("guard_pages", Moves),
    ("guard_pages_in_files", Moves),
    ("private_pages_of_a_truncated_file", Moves),
    ("advice_and_copies_at_fork", Moves),
    ("advice_given_and_withdrawn", Moves),
    ("query_of_a_mapping", ComesHome("ioctl with PROCMAP_QUERY")),
    ("locked_memory", Moves),
    ("limit_on_locked_memory", Moves),
    ("forks_while_pages_come", Moves),
    ("bounds_of_the_stack", Moves),
    ("list_of_mappings", Moves),
    ("resident_memory", Moves),
    // sharing.c
    ("memory_that_nobody_has_mapped", Moves),
    ("memory_that_is_read_before_it_is_written", Moves),
    ("memory_with_content_that_many_map_at_once", Moves),
    ("memory_that_is_unmapped_on_its_way", Moves),
    ("memory_that_is_shared_on_its_way", Moves),
    ("named_memory_after_an_exit", Moves),
    ("named_memory_after_a_kill", Moves),
    ("shared_memory_is_given_back", Moves),
    ("removed_segment", Moves),
    ("segment_that_others_can_attach", Stays("others can attach")),
    ("child_with_the_same_memory", ComesHome("clone with CLONE_VM")),
    // process.c
    ("first_thread_ends", ComesHome("the end of its first thread")),
    ("own_process_numbers", Stays("first process of a container")),
    ("limit_on_addresses", Moves),
    ("limit_on_processor_time", Stays("ulimit -t")),
    ("large_stack", Moves),
    ("affinity_and_policy", Moves),
    ("name_of_a_thread", Moves),
    ("masks_that_change_at_a_move", Moves),
    ("own_processor_time", Moves),
    ("processor_time_never_steps_back", Moves),
    ("time_of_children", Moves),
    ("permitted_registers", Moves),
    // signals.c
    ("pending_signals", Moves),
    ("order_of_signals_for_the_process", Moves),
    ("order_of_signals_for_a_thread", Moves),
    ("thousands_of_signals_that_wait", Moves),
    ("signals_that_an_action_would_drop", Moves),
    ("signal_that_a_call_blocks", Moves),
    ("masks_of_calls_end_with_them", Moves),
    ("handler_for_one_signal_only", Moves),
    ("ignored_trap", Moves),
    // crashes.c
    ("core_of_a_fault", ComesHome("a core dump after signal 11")),
    ("core_of_a_thread", ComesHome("a core dump after signal 11")),
    ("core_of_an_abort", ComesHome("a core dump after signal 6")),
    ("peak_memory_of_children", Moves),
    // waits.c
    ("timeouts_through_a_return", Moves),
    ("timeouts_through_two_departures", Moves),
];
