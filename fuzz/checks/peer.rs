//! Checks the decoders of peer messages and meta commands with arbitrary bytes.

use bytes::Bytes;
use metrolith::ingest::forward::rows::{ForwardedRows, unpack};
use metrolith::ingest::shard::reply::read_append_reply;
use metrolith::meta::{Command, MetaMachine, MetaReply, State};
use metrolith::model::Batch;
use metrolith::peers;
use metrolith::proto::v1::RaftMessage;
use metrolith::proto::v1::RequestPayload;
use metrolith::raft::StateMachine;

/// The size limit for uncompressed rows, in bytes; a real node enforces one in admission control.
const MAX_ROW_BYTES: usize = 16 << 20;

/// Checks that decoding never panics, and returns whether it succeeded.
///
/// The first byte selects the message: rows (0), compressed rows (1), an append reply (2), meta
/// commands, each with a 2-byte length prefix (4), a meta reply (5), a meta snapshot (6), a compressed request (7),
/// damage to the tasks or results of a divided query (8), an amendment of meta (9).
pub fn peer_messages(data: &[u8]) -> bool {
    let Some((kind, bytes)) = data.split_first() else { return false };
    match kind {
        0 => rows(bytes),
        1 => compressed_rows(bytes),
        2 => read_append_reply(bytes, 3).is_ok(),
        4 => commands(bytes),
        5 => MetaReply::decode(&Bytes::copy_from_slice(bytes)).is_ok(),
        6 => snapshot(bytes),
        7 => compressed_request(bytes),
        8 => metrolith::testkit::pieces::evaluate_damaged(bytes),
        9 => metrolith::testkit::decode_arbitrary_amendment(bytes),
        _ => false,
    }
}

fn rows(bytes: &[u8]) -> bool {
    let mut batch = Batch::default();
    ForwardedRows::read(bytes).is_ok_and(|rows| rows.batch_bytes() < MAX_ROW_BYTES && rows.decode(&mut batch).is_ok())
}

fn compressed_rows(bytes: &[u8]) -> bool {
    let Some((length, rest)) = bytes.split_first_chunk() else { return false };
    let length = u64::from(u32::from_le_bytes(*length)).min(MAX_ROW_BYTES as u64);
    unpack(Bytes::copy_from_slice(rest), length).is_ok_and(|bytes| rows(&bytes))
}

fn compressed_request(bytes: &[u8]) -> bool {
    let Some((length, rest)) = bytes.split_first_chunk() else { return false };
    let uncompressed_bytes = u64::from(u32::from_le_bytes(*length));
    let body = Bytes::copy_from_slice(rest);
    peers::decompress_request(RequestPayload::Raft(RaftMessage { group: 1, to: 2, body, uncompressed_bytes })).is_ok()
}

fn commands(mut bytes: &[u8]) -> bool {
    let mut state = State::default();
    while let Some((length, rest)) = bytes.split_first_chunk() {
        let Some((command, rest)) = rest.split_at_checked(usize::from(u16::from_le_bytes(*length))) else {
            return false;
        };
        bytes = rest;
        let Ok(command) = Command::decode(&Bytes::copy_from_slice(command)) else { return false };
        assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command), "a command reads back");
        state.applied += 1;
        state.apply(command);
        state.check_invariants();
    }
    bytes.is_empty()
}

fn snapshot(bytes: &[u8]) -> bool {
    let (mut machine, _views) = MetaMachine::new();
    machine.restore(&mut &bytes[..]).is_ok()
}
