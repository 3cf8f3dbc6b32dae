//! Compares the labels that security modules give to processes, in the form of `/proc/PID/attr/current`.

/// Returns whether processes with these labels may do the same with files. `None` means that no module is active.
#[must_use]
pub fn are_equivalent(first: Option<&[u8]>, second: Option<&[u8]>) -> bool {
    first == second || [first, second].into_iter().all(|label| label.is_some_and(is_unconfined_by_selinux))
}

/// In SELinux's targeted policy, a login and a service without a policy of its own have different types.
fn is_unconfined_by_selinux(label: &[u8]) -> bool {
    let fields: Vec<&[u8]> = label.splitn(4, |byte| *byte == b':').collect();
    matches!(
        fields[..],
        [b"unconfined_u", b"unconfined_r", b"unconfined_t", _]
            | [b"system_u", b"system_r", b"unconfined_service_t", _]
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_equal_or_unconfined_labels_are_equivalent() {
        let service = Some(&b"system_u:system_r:unconfined_service_t:s0\0"[..]);
        let login = Some(&b"unconfined_u:unconfined_r:unconfined_t:s0-s0:c0.c1023\0"[..]);
        let container = Some(&b"system_u:system_r:container_t:s0:c1,c2\0"[..]);
        assert!(
            are_equivalent(service, login)
                && are_equivalent(container, container)
                && are_equivalent(None, None)
        );
        for other in [container, None, Some(b"unconfined\n"), Some(b"profile:x:unconfined_t:y (enforce)\n")] {
            assert!(!are_equivalent(service, other));
        }
    }
}
