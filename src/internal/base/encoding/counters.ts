/**
 * Stored counters are signed 64-bit little-endian integers. They are changed only by atomic addition, so concurrent
 * updates never conflict. A missing value, or a value of another length, is read as zero.
 */
const COUNTER_BYTES = 8

const TWO_POW_32 = 2 ** 32

/** Encodes a safe integer or a bigint as the operand of an atomic addition. A bigint wraps at 64 bits. */
export const encode = (amount: number | bigint): Uint8Array => {
  const bytes = new Uint8Array(COUNTER_BYTES)
  if (typeof amount === "bigint") {
    new DataView(bytes.buffer).setBigInt64(0, BigInt.asIntN(64, amount), true)
    return bytes
  }
  const high = Math.floor(amount / TWO_POW_32)
  for (let i = 0; i < 4; i++) {
    bytes[i] = amount >>> (8 * i)
    bytes[4 + i] = high >> (8 * i)
  }
  return bytes
}

export const PLUS_ONE = encode(1)

/** Decodes a counter exactly. */
export const decodeBigInt = (bytes: Uint8Array | undefined): bigint =>
  bytes?.length === COUNTER_BYTES ? new DataView(bytes.buffer, bytes.byteOffset).getBigInt64(0, true) : 0n

/** Decodes a counter as a `number`. Values outside the safe integer range are rounded. */
export const decode = (bytes: Uint8Array | undefined): number => {
  if (bytes === undefined || bytes.length !== COUNTER_BYTES) return 0
  let low = 0
  let high = 0
  for (let i = 3; i >= 0; i--) {
    low = low * 256 + bytes[i]!
    high = (high << 8) | bytes[4 + i]!
  }
  return high * TWO_POW_32 + low
}

/** Adds two little-endian integers, wrapping at the length of `operand`. A missing value counts as zero. */
export const addBytes = (value: Uint8Array | undefined, operand: Uint8Array): Uint8Array => {
  const out = new Uint8Array(operand.length)
  let carry = 0
  for (let i = 0; i < operand.length; i++) {
    const sum = (value?.[i] ?? 0) + operand[i]! + carry
    out[i] = sum & 0xff
    carry = sum >> 8
  }
  return out
}
