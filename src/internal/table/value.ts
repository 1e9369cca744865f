/** The codecs of a table's values. */
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import * as Tuple from "../../Tuple.ts"
import { packValue, unpackValue } from "../encoding/codec.ts"
import * as Counters from "../encoding/counters.ts"
import * as Key from "./key.ts"

export interface Codec<A> {
  encode(value: A): Uint8Array
  /** Returns `undefined` if the bytes are damaged. It never throws. */
  decode(bytes: Uint8Array): A | undefined
  readonly isChunked?: true
}

/** A hand-written codec, for a hot value or a binary layout. */
export const custom = <A>(
  encode: (value: A) => Uint8Array,
  decode: (bytes: Uint8Array) => A | undefined
): Codec<A> => ({ encode, decode })

/** Any bytes, such as those of a watch key. */
export const bytes: Codec<Uint8Array> = custom((value) => value, (value) => value)

const NO_BYTES = new Uint8Array(0)

/** The value of an index entry, whose key says everything. */
export const empty: Codec<null> = custom(() => NO_BYTES, () => null)

/** A counter, which is changed by atomic addition. */
export const counter: Codec<number> = custom(
  Counters.encode,
  (value) => value.length === Counters.PLUS_ONE.length ? Counters.decode(value) : undefined
)

/** MessagePack. The schema validates what is read, and its transformations are not applied. */
export const schema = <S extends Schema.Top>(valueSchema: S): Codec<S["Type"]> => {
  const isValid = Schema.is(valueSchema)
  return custom<S["Type"]>(packValue, (packed) => {
    const value = Result.getOrUndefined(unpackValue(packed))
    return isValid(value) ? value : undefined
  })
}

/** A packed tuple. */
export const tuple = <const C extends Key.Columns>(...columns: C): Codec<Key.Of<C>> =>
  custom((elements) => Tuple.pack(elements), (packed) => Key.unpackAll(columns, packed, 0))

/** A value of any length, stored as chunks (`transaction/chunks.ts`). */
export const chunked = <A>(codec: Codec<A>): Codec<A> => ({ ...codec, isChunked: true })
