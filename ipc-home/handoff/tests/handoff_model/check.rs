//! Safety invariants that are checked in every state.

use handoff::placement::Placement;
use handoff::{HandoffRequest, Location};

use crate::world::{OriginalProcess, Packet, World};

impl World {
    pub(crate) fn check_invariants(self) -> Result<World, String> {
        self.check_single_current_body()?;
        self.check_current_body_matches_log()?;
        if self.is_fault_free && self.home.placement().is_lost() {
            return Err("a family was lost although no warden crashed or was suspected".to_owned());
        }
        let granted = self.network.iter().filter_map(|packet| match packet {
            Packet::Request(to, HandoffRequest::Start(epoch) | HandoffRequest::Resume { epoch, .. }) => {
                Some((*epoch, *to))
            }
            _ => None,
        });
        let granted: Vec<_> = granted.collect();
        match granted
            .iter()
            .find(|(epoch, to)| granted.iter().any(|other| other.0 == *epoch && other.1 != *to))
        {
            Some((epoch, _)) => Err(format!("epoch {epoch} was granted twice")),
            None => Ok(self),
        }
    }

    fn check_single_current_body(&self) -> Result<(), String> {
        let current_epoch = self.home.placement().epoch();
        let mut running = self
            .wardens
            .iter()
            .filter(|warden| warden.is_alive && warden.guest.handoff().running_epoch() == Some(current_epoch))
            .count();
        if let OriginalProcess::Running(_) = self.original {
            if self.home.placement().location() != Location::Home {
                return Err("the original process runs although the family is placed at a guest".to_owned());
            }
            running += 1;
        }
        if running > 1 {
            return Err(format!("{running} bodies run in epoch {current_epoch}"));
        }
        Ok(())
    }

    fn check_current_body_matches_log(&self) -> Result<(), String> {
        let is_current =
            |placement: &Placement, location| placement.location() == location && !placement.is_lost();
        let at_guests = self.incarnations().filter(|(incarnation, warden)| {
            let location = Location::Guest(*incarnation);
            let current_epoch = Some(self.home.placement().epoch());
            warden.is_alive
                && warden.guest.handoff().running_epoch() == current_epoch
                && is_current(self.home.placement(), location)
        });
        let mut bodies: Vec<_> = at_guests.map(|(_, warden)| warden.body).collect();
        if let OriginalProcess::Running(content) = self.original {
            bodies.push(content);
        }
        for body in bodies {
            let mut pairs = body.threads.iter().zip(self.log);
            if let Some((thread, log)) = pairs.find(|(thread, log)| !thread.is_consistent_with(*log)) {
                return Err(format!(
                    "the current body's thread is at {thread:?}, but the call log is at {log:?}"
                ));
            }
        }
        Ok(())
    }
}
