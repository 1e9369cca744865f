/** Compares tuples element by element, without packing them. Tests compare this order with that of the packed bytes. */
import {
  canonicalNanBits32,
  canonicalNanBits64,
  Code,
  Double,
  type Float,
  Uuid,
  Versionstamp
} from "../../../../src/internal/base/encoding/tuple/element.ts"
import type { Tuple } from "../../../../src/Tuple.ts"

type Ordering = -1 | 0 | 1

const compareByteArrays = (a: Uint8Array, b: Uint8Array): Ordering => {
  const shared = Math.min(a.length, b.length)
  for (let i = 0; i < shared; i++) {
    const x = a[i]!
    const y = b[i]!
    if (x !== y) return x < y ? -1 : 1
  }
  return compareValues(a.length, b.length)
}

const compareValues = <A extends number | bigint>(a: A, b: A): Ordering => a < b ? -1 : a > b ? 1 : 0

export const compareTuples = (a: Tuple, b: Tuple): Ordering => {
  const shared = Math.min(a.length, b.length)
  for (let i = 0; i < shared; i++) {
    const order = compareElements(a[i], b[i])
    if (order !== 0) return order
  }
  return compareValues(a.length, b.length)
}

const compareElements = (a: unknown, b: unknown): Ordering => {
  const code = typeCode(a)
  const order = compareValues(code, typeCode(b))
  if (order !== 0) return order
  switch (code) {
    case Code.string:
      return compareStrings(a as string, b as string)
    case Code.integerZero:
      return compareValues(a as number, b as number)
    case Code.bytes:
      return compareByteArrays(a as Uint8Array, b as Uint8Array)
    case Code.nested:
      return compareTuples(a as Tuple, b as Tuple)
    case Code.double:
      return compareDoubles(a as number | Double, b as number | Double)
    case Code.float:
      return compareValues(sortable32(a as Float), sortable32(b as Float))
    case Code.uuid:
      return compareByteArrays((a as Uuid).bytes, (b as Uuid).bytes)
    case Code.versionstamp:
      return compareVersionstamps(a as Versionstamp, b as Versionstamp)
    default:
      return 0
  }
}

// All integers map to `integerZero`, regardless of size and sign, and are then compared by value.
const typeCode = (element: unknown): number => {
  switch (typeof element) {
    case "string":
      return Code.string
    case "number":
      return Number.isSafeInteger(element) ? Code.integerZero : Code.double
    case "bigint":
      return Code.integerZero
    case "boolean":
      return element ? Code.true : Code.false
  }
  if (element === null) return Code.null
  if (element instanceof Uint8Array) return Code.bytes
  if (Array.isArray(element)) return Code.nested
  if (element instanceof Versionstamp) return Code.versionstamp
  if (element instanceof Uuid) return Code.uuid
  if (element instanceof Double) return Code.double
  return Code.float
}

// UTF-8 sorts by code point, and JavaScript by UTF-16 code unit. The two orders differ only when a surrogate is
// compared with a unit above 0xdfff, so `orderedUnit` moves the surrogates above all other units.
const compareStrings = (a: string, b: string): Ordering => {
  const shared = Math.min(a.length, b.length)
  for (let i = 0; i < shared; i++) {
    const x = a.charCodeAt(i)
    const y = b.charCodeAt(i)
    if (x !== y) return compareValues(orderedUnit(x), orderedUnit(y))
  }
  return compareValues(a.length, b.length)
}

const orderedUnit = (unit: number): number => unit >= 0xd800 && unit <= 0xdfff ? unit + 0x10000 : unit

const compareVersionstamps = (a: Versionstamp, b: Versionstamp): Ordering => {
  const order = compareByteArrays(a.bytes, b.bytes)
  return order !== 0 ? order : compareValues(a.userVersion, b.userVersion)
}

const view = new DataView(new ArrayBuffer(8))

const compareDoubles = (a: number | Double, b: number | Double): Ordering => {
  const x = typeof a === "number" ? a : a.value
  const y = typeof b === "number" ? b : b.value
  if (x < y) return -1
  if (x > y) return 1
  // Zeros and NaNs can only be ordered by their bits.
  return x === y && x !== 0 ? 0 : compareValues(sortable64(a), sortable64(b))
}

const sortable64 = (element: number | Double): bigint => {
  const value = typeof element === "number" ? element : element.value
  let bits = typeof element === "number" ? canonicalNanBits64 : element.nanBits ?? canonicalNanBits64
  if (value === value) {
    view.setFloat64(0, value)
    bits = view.getBigUint64(0)
  }
  return bits >> 63n === 1n ? bits ^ 0xffffffffffffffffn : bits | 0x8000000000000000n
}

const sortable32 = (element: Float): number => {
  let bits = element.nanBits ?? canonicalNanBits32
  if (element.value === element.value) {
    view.setFloat32(0, element.value)
    bits = view.getUint32(0)
  }
  return (bits >>> 31 === 1 ? ~bits : bits | 0x80000000) >>> 0
}
