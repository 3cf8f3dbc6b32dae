//! Checks whether cgroups can limit guest processes.

use migration::arrive::cgroups::{CONTROLLERS, Delegation, GUESTS_UNIT};

use super::Check;

pub(super) fn check_cgroups(delegation: &Delegation, controllers: &[&str]) -> Check {
    let missing: Vec<&str> = CONTROLLERS.into_iter().filter(|wanted| !controllers.contains(wanted)).collect();
    let mut detail = if missing.is_empty() {
        format!("guests are limited in {}", controllers.join(", "))
    } else {
        format!("no controller for {}: guest processes have only per-process limits", missing.join(", "))
    };
    let fix = match delegation {
        Delegation::SystemdUnit(_) if missing.is_empty() => {
            return Check::ok("cgroups", format!("{detail}, below {GUESTS_UNIT}"));
        }
        Delegation::NoSystemd if missing.is_empty() => return Check::ok("cgroups", detail),
        Delegation::NotDelegated => {
            detail += &format!("; {GUESTS_UNIT} is not running, so systemd may reset guest cgroups");
            format!(
                "install {GUESTS_UNIT} in /etc/systemd/system, then: systemctl enable --now homing-guests"
            )
        }
        Delegation::SystemdUnit(_) => {
            format!("run as root; check Delegate= of {GUESTS_UNIT}, and cgroup_disable= in /proc/cmdline")
        }
        Delegation::NoSystemd => {
            "mount /sys/fs/cgroup writable, which most containers do not have; with cgroup v2, \
            start the agent below a group that has these controllers and no processes"
                .into()
        }
    };
    Check::note("cgroups", detail, fix)
}

#[cfg(test)]
mod tests {
    use super::super::CheckStatus;
    use super::*;

    #[test]
    fn the_fix_depends_on_who_manages_the_groups() {
        let unit = Delegation::SystemdUnit(String::new());
        assert_eq!(check_cgroups(&Delegation::NoSystemd, &CONTROLLERS).state, CheckStatus::Ok);
        assert_eq!(check_cgroups(&Delegation::NotDelegated, &CONTROLLERS).state, CheckStatus::Note);
        assert!(check_cgroups(&unit, &CONTROLLERS).detail.ends_with("below homing-guests.service"));
        for (delegation, fix) in [
            (unit, "Delegate="),
            (Delegation::NotDelegated, "systemctl enable --now homing-guests"),
            (Delegation::NoSystemd, "mount /sys/fs/cgroup writable"),
        ] {
            let check = check_cgroups(&delegation, &["pids"]);
            assert!(check.state == CheckStatus::Note && check.detail.contains("memory, cpu"), "{check:?}");
            assert!(check.fix.unwrap().contains(fix), "{delegation:?}");
        }
    }
}
