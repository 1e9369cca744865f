/** Reads and writes big-endian numbers of a fixed width in byte arrays. */

/** Writes a big-endian 32-bit integer. Avoids `DataView`, which would move a short array off the heap. */
export const writeUint32 = (bytes: Uint8Array, offset: number, value: number): void => {
  bytes[offset] = value >>> 24
  bytes[offset + 1] = value >>> 16
  bytes[offset + 2] = value >>> 8
  bytes[offset + 3] = value
}

export const readUint32 = (bytes: Uint8Array, offset: number): number =>
  ((bytes[offset]! << 24) | (bytes[offset + 1]! << 16) | (bytes[offset + 2]! << 8) | bytes[offset + 3]!) >>> 0

const scratchView = new DataView(new ArrayBuffer(8))

/**
 * Returns a `DataView` of a copy of up to 8 bytes, for reading floats and 64-bit integers. It is valid until the next
 * call.
 */
export const viewAt = (bytes: Uint8Array, offset: number, length = 8): DataView => {
  for (let i = 0; i < length; i++) scratchView.setUint8(i, bytes[offset + i]!)
  return scratchView
}

export const writeFloat64 = (bytes: Uint8Array, offset: number, value: number): void => {
  scratchView.setFloat64(0, value)
  for (let i = 0; i < 8; i++) bytes[offset + i] = scratchView.getUint8(i)
}

export const encodeFloat64 = (value: number): Uint8Array => {
  const bytes = new Uint8Array(8)
  writeFloat64(bytes, 0, value)
  return bytes
}

export const writeUint16 = (bytes: Uint8Array, offset: number, value: number): void => {
  bytes[offset] = value >>> 8
  bytes[offset + 1] = value
}
