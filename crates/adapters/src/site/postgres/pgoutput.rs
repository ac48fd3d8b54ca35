//! Decodes the messages of PostgreSQL's output plugin `pgoutput`, in protocol version 1 with values as text.
//!
//! Invariant: a truncated or malformed message is an error, and no length in it causes a larger allocation than the
//! message justifies.

use atoll_model::{Error, ErrorKind, Result, clock};
use atoll_ports::publisher::{Field, Lsn, Message, OldRow, SourceChange, SourceRelation, Tuple};
use atoll_ports::replication::PROTOCOL_EPOCH;

/// Returns the current time in the protocol's format.
pub(super) fn current_time() -> i64 {
    clock::now() - PROTOCOL_EPOCH
}

/// Decodes the contents of a CopyData message: a keepalive, or a header and a message of the plugin.
pub(super) fn decode_streamed(bytes: &[u8]) -> Result<Message> {
    let mut reader = Reader(bytes);
    match reader.byte()? {
        b'k' => Ok(Message::Position { end: reader.lsn()?, time: reader.time()? }),
        b'w' => {
            let _positions_and_time = reader.array::<24>()?;
            decode(reader.0)
        }
        _ => Err(malformed()),
    }
}

fn decode(bytes: &[u8]) -> Result<Message> {
    let mut reader = Reader(bytes);
    let message = match reader.byte()? {
        b'B' => {
            let commit = reader.lsn()?;
            let _time = reader.array::<8>()?;
            Message::Begin { commit, xid: reader.u32()? }
        }
        b'C' => {
            let _flags = reader.byte()?;
            let _start = reader.lsn()?;
            let end = reader.lsn()?;
            Message::Commit { end, time: reader.time()? }
        }
        b'R' => Message::Relation(reader.relation()?),
        b'I' => Message::Change(reader.u32()?, SourceChange::Insert(reader.new_row()?)),
        b'U' => {
            let oid = reader.u32()?;
            let old = if reader.0.starts_with(b"N") { None } else { Some(reader.old_row()?) };
            Message::Change(oid, SourceChange::Update(old, reader.new_row()?))
        }
        b'D' => Message::Change(reader.u32()?, SourceChange::Delete(reader.old_row()?)),
        b'T' => {
            let count = reader.u32()?;
            let _options = reader.byte()?;
            Message::Truncate((0..count).map(|_| reader.u32()).collect::<Result<_>>()?)
        }
        // The origin of a transaction, and the name of a type.
        b'O' | b'Y' => return Ok(Message::Other),
        _ => return Err(malformed()),
    };
    if reader.0.is_empty() { Ok(message) } else { Err(malformed()) }
}

fn malformed() -> Error {
    Error::new(ErrorKind::ProtocolViolation, "invalid logical replication message")
}

/// The rest of a message.
struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (first, rest) = self.0.split_first_chunk::<N>().ok_or_else(malformed)?;
        self.0 = rest;
        Ok(*first)
    }

    fn byte(&mut self) -> Result<u8> {
        self.array().map(u8::from_be_bytes)
    }

    fn u16(&mut self) -> Result<u16> {
        self.array().map(u16::from_be_bytes)
    }

    fn u32(&mut self) -> Result<u32> {
        self.array().map(u32::from_be_bytes)
    }

    fn lsn(&mut self) -> Result<Lsn> {
        self.array().map(u64::from_be_bytes).map(Lsn)
    }

    fn time(&mut self) -> Result<i64> {
        Ok(i64::from_be_bytes(self.array()?).saturating_add(PROTOCOL_EPOCH))
    }

    fn text(&mut self, length: usize) -> Result<String> {
        let (text, rest) = self.0.split_at_checked(length).ok_or_else(malformed)?;
        self.0 = rest;
        String::from_utf8(text.to_vec()).map_err(|_| malformed())
    }

    /// Reads a string that ends with a zero byte.
    fn name(&mut self) -> Result<String> {
        let length = self.0.iter().position(|byte| *byte == 0).ok_or_else(malformed)?;
        let name = self.text(length)?;
        self.byte().map(|_| name)
    }

    fn relation(&mut self) -> Result<SourceRelation> {
        let oid = self.u32()?;
        let schema = self.name()?;
        let name = self.name()?;
        let identity = self.byte()?;
        let mut columns = vec![];
        let mut key = vec![];
        for index in 0..usize::from(self.u16()?) {
            let flags = self.byte()?;
            let column = self.name()?;
            let _type_and_modifier = self.array::<8>()?;
            if flags & 1 == 1 && identity != b'f' {
                key.push(index);
            }
            columns.push(column);
        }
        Ok(SourceRelation { oid, schema, name, columns, key })
    }

    fn new_row(&mut self) -> Result<Tuple> {
        if self.byte()? == b'N' { self.tuple() } else { Err(malformed()) }
    }

    fn old_row(&mut self) -> Result<OldRow> {
        match self.byte()? {
            kind @ (b'K' | b'O') => Ok(OldRow { is_complete: kind == b'O', tuple: self.tuple()? }),
            _ => Err(malformed()),
        }
    }

    fn tuple(&mut self) -> Result<Tuple> {
        let count = self.u16()?;
        (0..count).map(|_| self.field()).collect()
    }

    fn field(&mut self) -> Result<Field> {
        match self.byte()? {
            b'n' => Ok(Field::Null),
            b'u' => Ok(Field::Unchanged),
            b't' => {
                let length = self.u32()?;
                self.text(length as usize).map(Field::Text)
            }
            _ => Err(malformed()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Messages in hexadecimal, with their meanings.
    fn samples() -> Vec<(Vec<u8>, Message)> {
        let row = |id: &str, value| vec![Field::Text(id.into()), value];
        let old = |is_complete, id: &str| OldRow { is_complete, tuple: row(id, Field::Null) };
        let change = |change| Message::Change(0x4000, change);
        let relation = |key| {
            let columns = vec!["id".into(), "v".into()];
            Message::Relation(SourceRelation { oid: 0x4000, schema: "public".into(), name: "t".into(), columns, key })
        };
        let samples = [
            ("420000000001533e30000306e2238ed560000002da", Message::Begin { xid: 730, commit: Lsn(0x0153_3e30) }),
            (
                "43000000000001533e300000000001533e60000306e2238ed560",
                Message::Commit { end: Lsn(0x0153_3e60), time: 0x0003_06e2_238e_d560 + PROTOCOL_EPOCH },
            ),
            ("52000040007075626c69630074006400020169640000000017ffffffff00760000000019ffffffff", relation(vec![0])),
            ("52000040007075626c69630074006600020169640000000017ffffffff01760000000019ffffffff", relation(vec![])),
            ("49000040004e00027400000001316e", change(SourceChange::Insert(row("1", Field::Null)))),
            ("55000040004e000274000000013175", change(SourceChange::Update(None, row("1", Field::Unchanged)))),
            (
                "55000040004b00027400000001316e4e00027400000001326e",
                change(SourceChange::Update(Some(old(false, "1")), row("2", Field::Null))),
            ),
            ("44000040004f00027400000001326e", change(SourceChange::Delete(old(true, "2")))),
            ("54000000010000004000", Message::Truncate(vec![0x4000])),
        ];
        let bytes = |hex: &str| -> Vec<u8> {
            let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).expect("the sample is hexadecimal");
            (0..hex.len()).step_by(2).map(byte).collect()
        };
        samples.into_iter().map(|(hex, message)| (bytes(hex), message)).collect()
    }

    #[test]
    fn messages_are_decoded() -> Result<()> {
        for (bytes, message) in samples() {
            assert_eq!(decode_streamed(&[b"w".as_slice(), &[0; 24], &bytes].concat())?, message);
        }
        let keepalive = [b"k".as_slice(), &7_u64.to_be_bytes(), &9_i64.to_be_bytes(), &[1]].concat();
        assert_eq!(decode_streamed(&keepalive)?, Message::Position { end: Lsn(7), time: PROTOCOL_EPOCH + 9 });
        assert!(decode_streamed(&keepalive[..12]).is_err());
        Ok(())
    }

    #[test]
    fn truncated_and_damaged_messages_are_rejected() {
        for (bytes, message) in samples() {
            assert!(decode(&[&bytes[..], &[0]].concat()).is_err(), "{message:?}");
            for at in 0..bytes.len() {
                assert!(decode(&bytes[..at]).is_err(), "{at} bytes of {message:?}");
                let mut damaged = bytes.clone();
                damaged[at] = 0xFF;
                assert!(decode(&damaged).err().is_none_or(|error| error.kind() == ErrorKind::ProtocolViolation));
            }
        }
    }
}
