/**
 * The SQL functions with which the operators' views (`views.ts`) decode keys and values. The store holds packed tuples
 * and MessagePack, so the decoders are repeated here for someone who has only a SQL client.
 *
 * 1. No function reads a table. A function runs with the privileges of its caller, who may only be allowed the views.
 * 2. Damaged bytes give NULL and never an error, because one row would otherwise fail every query of its view.
 */
import * as Bytes from "../../../base/encoding/bytes.ts"
import { Code } from "../../../base/encoding/tuple/element.ts"

/** Builds a constant without backslashes, whose meaning depends on a setting. */
export const bytesSql = (bytes: ArrayLike<number>): string => `decode('${Bytes.toHex(Uint8Array.from(bytes))}', 'hex')`

export const ZERO = bytesSql([0])
export const FF = bytesSql([0xff])

/** Builds an expression that reads up to eight big-endian bytes as a `bigint`. */
const toBigint = (bytes: string): string => `('x' || lpad(encode(${bytes}, 'hex'), 16, '0'))::bit(64)::bigint`

/** Defines `decode_float`, which converts the bits of an IEEE 754 number, aligned to the left. */
const floatFunction = (s: string): string => `
CREATE OR REPLACE FUNCTION ${s}.decode_float(bits bigint, exponent_bits int) RETURNS float8 LANGUAGE plpgsql IMMUTABLE AS $$
DECLARE
  width int := 63 - exponent_bits;
  top int := (1 << exponent_bits) - 1;
  exponent int := (bits >> width) & top;
  fraction float8 := (bits & ((1::bigint << width) - 1)) / 2::float8 ^ width;
BEGIN
  RETURN CASE WHEN bits < 0 THEN -1 ELSE 1 END * CASE WHEN exponent < top
    THEN (fraction + LEAST(exponent, 1)) * 2::float8 ^ (GREATEST(exponent, 1) - top / 2)
    WHEN fraction = 0 THEN 'Infinity' ELSE 'NaN' END;
END $$`

/**
 * Defines `decode_element`, which formats the tuple element at a 0-based offset as `tools/admin/display/tupleSyntax.ts` does, and
 * returns the offset after it. A string that the database's encoding cannot represent is formatted as bytes.
 */
const elementFunction = (s: string): string => `
CREATE OR REPLACE FUNCTION ${s}.decode_element(a bytea, INOUT next int, OUT element text) LANGUAGE plpgsql STABLE STRICT AS $$
DECLARE
  code int; size int; bits bigint; number numeric := 0; real_number float8; parts bytea[]; items text[] := '{}';
BEGIN
  code := get_byte(a, next);
  next := next + 1;
  IF code IN (${Code.bytes}, ${Code.string}) THEN
    LOOP
      size := position(${ZERO} IN substr(a, next + 1));
      parts := parts || substr(a, next + 1, size - 1);
      next := next + size;
      EXIT WHEN substr(a, next + 1, 1) <> ${FF};
      next := next + 1;
    END LOOP;
    IF code = ${Code.string} THEN BEGIN
      FOR n IN 1..cardinality(parts) LOOP
        items := items || left(substr(to_json(convert_from(parts[n], 'UTF8'))::text, 2), -1);
      END LOOP;
      element := '"' || array_to_string(items, chr(92) || 'u0000') || '"';
      RETURN;
    EXCEPTION WHEN data_exception THEN END; END IF;
    element := '0x' || (SELECT string_agg(encode(p, 'hex'), '00') FROM unnest(parts) p);
    RETURN;
  ELSIF code = ${Code.nested} THEN
    WHILE get_byte(a, next) > 0 OR substr(a, next + 2, 1) = ${FF} LOOP
      SELECT e.next + (e.element = 'null')::int, items || e.element INTO next, items FROM ${s}.decode_element(a, next) e;
      IF next IS NULL THEN RAISE data_exception; END IF;
    END LOOP;
    element := '[' || array_to_string(items, ',') || ']';
    size := 1;
  ELSIF code BETWEEN ${Code.negativeIntegerEnd} AND ${Code.positiveIntegerEnd} THEN
    size := abs(code - ${Code.integerZero});
    bits := CASE WHEN code < ${Code.integerZero} THEN 255 ELSE 0 END;
    IF size > 8 THEN size := get_byte(a, next) # bits; next := next + 1; END IF;
    FOR n IN next..next + size - 1 LOOP number := number * 256 + (get_byte(a, n) # bits); END LOOP;
    element := CASE WHEN bits = 0 THEN number ELSE -number END;
  ELSIF code IN (${Code.float}, ${Code.double}) THEN
    size := 4 * (code - ${Code.float - 1});
    bits := ${toBigint("substr(a, next + 1, size)")} << (64 - 8 * size);
    real_number := ${s}.decode_float(CASE WHEN bits < 0 THEN bits # (1::bigint << 63) ELSE ~bits & (-1::bigint << (64 - 8 * size)) END,
      CASE size WHEN 4 THEN 8 ELSE 11 END);
    element := format(CASE WHEN size = 4 THEN 'float(%s)' WHEN real_number = trunc(real_number)
      THEN 'double(%s)' ELSE '%s' END, real_number);
  ELSE
    size := CASE code WHEN ${Code.uuid} THEN 16 WHEN ${Code.versionstamp} THEN 12 ELSE 0 END;
    element := replace(CASE code WHEN ${Code.null} THEN 'null' WHEN ${Code.false} THEN 'false' WHEN ${Code.true} THEN 'true'
      WHEN ${Code.uuid} THEN 'uuid(%)' WHEN ${Code.versionstamp} THEN 'versionstamp(%)' END, '%', encode(substr(a, next + 1, size), 'hex'));
  END IF;
  next := next + size;
  IF next > length(a) OR element IS NULL THEN RAISE data_exception; END IF;
EXCEPTION WHEN data_exception OR statement_too_complex THEN
  next := length(a);
  element := NULL;
END $$`

const tupleFunction = (s: string): string => `
CREATE OR REPLACE FUNCTION ${s}.decode_tuple(packed bytea) RETURNS text LANGUAGE plpgsql STABLE STRICT AS $$
DECLARE
  at int := 0; items text[] := '{}';
BEGIN
  WHILE at < length(packed) LOOP
    SELECT e.next, items || e.element INTO at, items FROM ${s}.decode_element(packed, at) e;
  END LOOP;
  RETURN CASE WHEN array_position(items, NULL) IS NULL THEN '[' || array_to_string(items, ',') || ']' END;
END $$`

/**
 * Defines `decode_fields`, which reads the first fields of a MessagePack array, as `base/encoding/msgpack.ts` writes it.
 * `numbers` has NULL for a field of another type. `rest` has the contents of the last field that was read if that is a
 * string or bytes, and otherwise everything from the start of that field. `skip` counts the nested values that remain.
 *
 * The numbers are MessagePack's type codes. Maps are 128 to 143, 222 and 223. Arrays are 144 to 159, 220 and 221. Strings
 * are 160 to 191 and 217 to 219, and bytes 196 to 198. 201 is an extension, 203 a double and 210 a 32-bit integer. A code
 * below 128 or above 223 is itself a small integer.
 */
const fieldsFunction = (s: string): string => `
CREATE OR REPLACE FUNCTION ${s}.decode_fields(a bytea, wanted int, OUT numbers float8[], OUT rest bytea)
LANGUAGE plpgsql IMMUTABLE STRICT AS $$
DECLARE
  header bigint := ${toBigint("substr(a, 1, 1)")};
  at int := CASE WHEN header = 220 THEN 3 WHEN header BETWEEN 144 AND 159 THEN 1 END;
  skip bigint := 0; start int; code int; width int; n bigint; size bigint;
BEGIN
  WHILE at < length(a) LOOP
    start := at;
    code := get_byte(a, at);
    width := CASE WHEN code IN (196, 217) THEN 1 WHEN code IN (197, 218, 220, 222) THEN 2
      WHEN code IN (198, 201, 210, 219, 221, 223) THEN 4 WHEN code = 203 THEN 8 ELSE 0 END;
    n := CASE WHEN width > 0 THEN ${
      toBigint("substr(a, at + 2, width)")
    } WHEN code < 160 THEN code & 15 ELSE code & 31 END;
    size := CASE WHEN code BETWEEN 160 AND 191 OR code IN (196, 197, 198, 217, 218, 219) THEN n WHEN code = 201 THEN n + 1 END;
    at := at + 1 + width;
    IF skip > 0 THEN skip := skip - 1; ELSE
      numbers := numbers || CASE WHEN code < 128 THEN code WHEN code >= 224 THEN code - 256
        WHEN code = 210 THEN n::bit(32)::int WHEN code = 203 THEN ${s}.decode_float(n, 11) END;
      IF cardinality(numbers) = wanted THEN
        rest := CASE WHEN size IS NULL THEN substr(a, start + 1) ELSE substr(a, at + 1, LEAST(size, length(a))::int) END;
        RETURN;
      END IF;
    END IF;
    skip := skip + CASE WHEN code BETWEEN 128 AND 143 OR code IN (222, 223) THEN 2 * n
      WHEN code BETWEEN 144 AND 159 OR code IN (220, 221) THEN n ELSE 0 END;
    at := LEAST(at + COALESCE(size, 0), length(a));
  END LOOP;
END $$`

/**
 * Defines `decode_message`, which returns the attempts and the sending time of a queue item (`queue/itemHeader.ts`).
 *
 * The item starts with 32 bits, of which the low 30 count the attempts. Bit 31 means that an 8-byte time follows, and
 * bit 30 that length-prefixed details of a failure follow. Then comes the message, whose field 6 is the sending time.
 */
const messageFunction = (s: string): string => `
CREATE OR REPLACE FUNCTION ${s}.decode_message(a bytea) RETURNS float8[] LANGUAGE plpgsql IMMUTABLE STRICT AS $$
DECLARE
  flags bigint := ${toBigint("substr(a, 1, 4)")};
  at int := 5 + 8 * (flags >> 31);
BEGIN
  IF flags & ${2 ** 30} > 0 THEN at := at + 2 + ${toBigint("substr(a, at, 2)")}; END IF;
  RETURN ARRAY[flags & ${2 ** 30 - 1}, (${s}.decode_fields(substr(a, at), 6)).numbers[6]];
END $$`

/** An expression that reads the eight bytes of `a` as a little-endian integer. */
const COUNTER = Array.from({ length: 8 }, (_, n) => `(get_byte(a, ${n})::bigint << ${8 * n})`).join(" | ")

/** The arguments, the result and the expression of each function that converts a value to the type of a column. */
const CONVERSIONS = [
  ["decode_counter(a bytea)", "bigint", `CASE WHEN length(a) = 8 THEN ${COUNTER} ELSE 0 END`],
  ["to_count(a float8)", "bigint", "CASE WHEN abs(a) < 1e18 THEN a END"],
  ["to_time(a float8)", "timestamptz", "CASE WHEN a > 0 AND a < 9e15 THEN to_timestamp(a / 1000) END"],
  // `text` cannot contain the character zero, so such a string keeps its quotes and escapes.
  [
    "to_name(a text)",
    "text",
    `CASE WHEN a LIKE '"%' AND strpos(a, chr(92) || 'u0000') = 0 THEN a::json #>> '{}' ELSE a END`
  ]
]

/** Returns the statements that create or replace the functions. */
export const decodeStatements = (s: string): ReadonlyArray<string> => [
  ...[floatFunction, elementFunction, tupleFunction, fieldsFunction, messageFunction].map((define) => define(s)),
  ...CONVERSIONS.map(([name, type, result]) =>
    `CREATE OR REPLACE FUNCTION ${s}.${name} RETURNS ${type} LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN RETURN ${result}; END $$`
  ),
  `COMMENT ON FUNCTION ${s}.decode_tuple IS 'Formats a packed tuple, such as a key, in the syntax of the CLI. NULL if it is invalid.'`
]
