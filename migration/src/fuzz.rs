//! Fuzz tests for the memory descriptions that other machines send.

use std::fmt::Debug;

use fuzzing::{Decoder, Outcome, choice, choice_input, codec, target};
use machine::pid::HomePid;
use rangemap::RangeSet;
use serde::Serialize;
use serde::de::DeserializeOwned;
use transport::wire::{self, MESSAGE_BYTES_MAX, WireError};

use crate::arrive::relayout::{LayoutStep, plan_layout_steps};
use crate::cpu::CpuFeatures;
use crate::leave::unused::DeferredUnmaps;
use crate::process::reserved_region::ReservedRegion;
use crate::travel::image::{FamilyImage, Layout, ProcessImage, SignalAction, ThreadImage, Vma};
use crate::travel::layout::{self, InspectedAt};
use crate::travel::pages::{self, PageRun};
use crate::travel::{compression, digest};

fn encoded<T: Serialize>(message: &T) -> Result<Vec<u8>, WireError> {
    let mut bytes = Vec::new();
    wire::encode(message, &mut bytes).map(|()| bytes)
}

/// Returns a decoder that also runs `compute` on every message that it decodes.
fn decode_and_use<T: Serialize + DeserializeOwned + Debug + 'static>(
    mut compute: impl FnMut(T) + 'static,
) -> Decoder {
    let mut decoder = codec(wire::decode::<T>, encoded);
    Box::new(move |input| {
        if let Ok(message) = wire::decode(input) {
            compute(message);
        }
        decoder(input)
    })
}

fn own_layout() -> Layout {
    layout::read(std::process::id(), &InspectedAt::Home).unwrap().0
}

fn exercise_layout(layout: &Layout, existing: &[Vma]) {
    let reserved_region = ReservedRegion::find(layout);
    let free = reserved_region.map(ReservedRegion::range);
    assert!(
        free.is_none_or(|free| layout.vmas.iter().all(|vma| vma.end <= free.start || free.end <= vma.start))
    );
    if let Some(reserved_region) = reserved_region {
        let _ = DeferredUnmaps::for_layout(layout, reserved_region);
    }
    let mut ranges = RangeSet::new();
    layout.vmas.iter().for_each(|vma| ranges.insert(vma.start..vma.end));
    for step in plan_layout_steps(existing, &layout.vmas) {
        if let LayoutStep::Map(vma) = step {
            assert!(!vma.is_empty() && ranges.overlaps(&(vma.start..vma.end)));
        }
    }
}

/// Exercises the operations that senders and receivers of pages perform on runs.
fn exercise_runs(runs: &[PageRun]) {
    let mut ranges = RangeSet::new();
    runs.iter().for_each(|run| ranges.insert(run.start..run.end()));
    runs.iter().for_each(|run| ranges.remove(run.start..run.end()));
    let _ = digest::batch(HomePid::new(7), runs, b"");
    let few = pages::batches(runs, 16).take(1000);
    assert!(few.flatten().all(|run| run.pages > 0));
    assert!(ranges.is_empty());
}

#[test]
fn process_images() {
    let valid = || {
        let mut layout = own_layout();
        layout.vmas.truncate(8);
        let thread = ThreadImage {
            tid: HomePid::new(7),
            xstate: vec![0; 64],
            pending_signals: vec![vec![1; 128]],
            ..Default::default()
        };
        let process = ProcessImage {
            pid: HomePid::new(7),
            command: "sim".into(),
            layout: layout.clone(),
            actions: vec![(10, SignalAction { handler: 0x5555_0000, ..Default::default() })],
            threads: vec![thread],
            ..Default::default()
        };
        let family = FamilyImage { processes: vec![process] };
        let runs = [PageRun { start: 0x1000, pages: 3 }, PageRun { start: 0x7fff_0000_0000, pages: 1 }];
        let cpu = CpuFeatures { flags: vec!["avx2".into(), "sse2".into()], xsave_bytes: 832, xfeatures: 7 };
        vec![
            ("family", choice_input(0, &encoded(&family).unwrap())),
            ("layout", choice_input(1, &encoded(&layout).unwrap())),
            ("runs", choice_input(2, &encoded(&runs.to_vec()).unwrap())),
            ("foothold", choice_input(3, &encoded(&ReservedRegion::find(&layout).unwrap()).unwrap())),
            ("cpu", choice_input(4, &encoded(&cpu).unwrap())),
        ]
    };
    let existing = own_layout().vmas;
    let reserved_region = |reserved_region: ReservedRegion| {
        assert!(
            reserved_region.slot(crate::process::reserved_region::SLOTS_MAX - 1).get()
                < reserved_region.range().end
        );
        assert!(reserved_region.code_address() < reserved_region.scratch_address());
    };
    target!("images").valid_inputs(valid).length_max(MESSAGE_BYTES_MAX).run(choice([
        decode_and_use::<FamilyImage>(|_| {}),
        decode_and_use::<Layout>(move |layout| exercise_layout(&layout, &existing)),
        decode_and_use::<Vec<PageRun>>(|runs| exercise_runs(&runs)),
        decode_and_use::<ReservedRegion>(reserved_region),
        decode_and_use::<CpuFeatures>(|_| {}),
    ]));
}

#[test]
fn packed_pages() {
    const BYTES_MAX: usize = 16 * pages::PAGE_BYTES;
    let valid = || {
        let steps = (0..=250).flat_map(|step| [step; 16]).collect();
        [("steps", steps), ("even", vec![7; BYTES_MAX])]
            .map(|(name, data)| {
                let (packed, size) = compression::Compressor::default().compress(data, true);
                (name, [&size.to_le_bytes(), &packed[..]].concat())
            })
            .to_vec()
    };
    target!("packed").valid_inputs(valid).run(|input| {
        let (size, packed) = input.split_first_chunk().unwrap_or((&[0; 4], &[]));
        let size = u32::from_le_bytes(*size);
        let unpacked = compression::decompress(packed, size, BYTES_MAX).map_err(|error| error.to_string());
        if let Ok(data) = &unpacked {
            assert!(data.len() <= size as usize && data.len() <= BYTES_MAX);
        }
        Outcome::from_result(&unpacked.map(|data| data.len() == size as usize))
    });
}
