//! `bench-sd on-cards`: runs a command with three emulated cards that have the board's settings.

use std::error::Error;
use std::fs;
use std::process::Command;

use crate::rig::Medium;

const CARD_BYTES: u64 = 8 << 30;

/// Takes `PROFILE K3S-SERVER COMMAND...`, and appends the cards' mount points to the command.
pub fn run(arguments: &[String]) -> Result<(), Box<dyn Error>> {
    let [profile, ours, program, rest @ ..] = arguments else {
        return Err("expected on-cards PROFILE K3S-SERVER COMMAND...".into());
    };
    let mut cards = Vec::new();
    for seed in 1..=3 {
        let mut card = Medium::shared_of_size(&format!("card-{seed}"), profile, CARD_BYTES, seed)?;
        card.board_settings("apply", &fs::canonicalize(ours)?)?;
        card.slow(true)?;
        cards.push(card);
    }
    let status = Command::new(program).args(rest).args(cards.iter().map(Medium::path)).status()?;
    if status.success() { Ok(()) } else { Err(format!("{program}: {status}").into()) }
}
