/**
 * HMAC-SHA-256 (RFC 2104), in this process and in SQL. Its key is the store id, which only users of the store can read.
 * Each message starts with its purpose, so that a result for one purpose is useless for another.
 *
 * Every user of a database can send and receive notifications, and take advisory locks. The backend therefore signs its
 * notifications, and derives its lock ids and an encryption key, with this function. The SQL version is needed because
 * a commit sends its notification from inside PostgreSQL.
 */
import { createHmac } from "node:crypto"

type Purpose = "partition lock" | "record lock" | "summary key" | "notification"

export const hmac = (storeId: string, purpose: Purpose, message: string | Uint8Array = ""): Buffer =>
  createHmac("sha256", storeId).update(`${purpose}:`).update(message).digest()

/** Builds the expression that equals `hmac`. `s` is the schema, and `storeId` and `message` are expressions of type `text`. */
export const hmacSql = (s: string, storeId: string, purpose: Purpose, message: string): string =>
  `${s}.hmac_sha256(textsend(${storeId}), textsend('${purpose}:' || ${message}))`

const BLOCK_BYTES = 64

/** `bytea` has no exclusive or, so the key is a bit string. The binary form of that has its length in the first four bytes. */
const keyXor = (byte: string): string => `substr(bit_send(padded_key # X'${byte.repeat(BLOCK_BYTES)}'), 5)`

/** Defines `hmac_sha256`, because `pgcrypto` may not be installed. The cast to a block pads the key with zeros. */
export const hmacFunction = (s: string): string => `
CREATE FUNCTION ${s}.hmac_sha256(a_key bytea, a_message bytea) RETURNS bytea LANGUAGE plpgsql IMMUTABLE STRICT AS $$
DECLARE
  short_key bytea := CASE WHEN length(a_key) > ${BLOCK_BYTES} THEN sha256(a_key) ELSE a_key END;
  padded_key bit(${8 * BLOCK_BYTES}) := ('x' || encode(short_key, 'hex'))::bit(${8 * BLOCK_BYTES});
BEGIN
  RETURN sha256(${keyXor("5c")}
    || sha256(${keyXor("36")} || a_message));
END $$`
