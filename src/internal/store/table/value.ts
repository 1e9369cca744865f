/**
 * The codecs that convert a table's values to bytes and back. Stored bytes can be damaged, so a decoder returns
 * `undefined` instead of throwing, and the reader decides what to do with the row (`rows.ts`).
 */
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import * as Tuple from "../../../Tuple.ts"
import { packValue, unpackValue } from "../../base/encoding/codec.ts"
import * as Counters from "../../base/encoding/counters.ts"
import { isBytes } from "../../base/platform/realms.ts"
import * as Key from "./key.ts"
import { isTime } from "./limits.ts"

export interface Codec<A> {
  encode(value: A): Uint8Array
  /** Returns `undefined` if the bytes are damaged. It never throws. */
  decode(bytes: Uint8Array): A | undefined
  /** Says what is wrong with bytes that `decode` rejects. */
  readonly explain?: (bytes: Uint8Array) => string | undefined
  readonly isChunked?: true
}

/** A hand-written codec, for a hot value or a binary layout. */
export const custom = <A>(
  encode: (value: A) => Uint8Array,
  decode: (bytes: Uint8Array) => A | undefined
): Codec<A> => ({ encode, decode })

/** Like `custom`, for a decoder that describes the damage. */
export const explained = <A>(
  encode: (value: A) => Uint8Array,
  decode: (bytes: Uint8Array) => Result.Result<A, string>
): Codec<A> => ({
  encode,
  decode: (bytes) => Result.getOrUndefined(decode(bytes)),
  explain: (bytes) => Result.getOrUndefined(Result.flip(decode(bytes)))
})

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

/** The schema of a stored timestamp in milliseconds. */
export const Time = Schema.declare(isTime)

/** The values of a codec. */
export type Of<C> = C extends Codec<infer A> ? A : never

type Field = Schema.Top | Codec<any>

type FieldsOf<F extends Record<string, Field>> = {
  readonly [N in keyof F]: F[N] extends Schema.Top ? F[N]["Type"] : Of<F[N]>
}

/**
 * An object that is stored as a MessagePack array of its fields, after `format` if that is given. A field has a schema, as
 * in `schema`, or a codec whose bytes are stored. `undefined` is stored as `null`.
 */
export const fields = <const F extends Record<string, Field>>(
  declared: F,
  { format, isValid }: { readonly format?: number; readonly isValid?: (value: FieldsOf<F>) => boolean } = {}
): Codec<FieldsOf<F>> => {
  const start = format === undefined ? [] : [format]
  const all = Object.entries(declared).map(([name, field]) =>
    Schema.isSchema(field) ? { name, is: Schema.is(field) } : { name, codec: field, is: Predicate.isNotUndefined }
  )
  return custom<FieldsOf<F>>(
    (value) => {
      const encoded = all.map(({ codec, name }) => {
        if (codec !== undefined) return codec.encode(value[name])
        return value[name] ?? null
      })
      return packValue([...start, ...encoded])
    },
    (packed) => {
      const stored = Result.getOrUndefined(unpackValue(packed))
      if (!Array.isArray(stored) || stored.length !== start.length + all.length) return undefined
      if (format !== undefined) {
        const storedFormat = stored.shift()
        if (storedFormat !== format) return undefined
      }
      const value: any = {}
      for (const [index, { codec, is, name }] of all.entries()) {
        const field: unknown = stored[index] ?? undefined
        if (codec === undefined) value[name] = field
        else if (isBytes(field)) value[name] = codec.decode(field)
        else return undefined
        if (!is(value[name])) return undefined
      }
      return isValid?.(value) === false ? undefined : value
    }
  )
}

/** A packed tuple. */
export const tuple = <const C extends Key.Columns>(...columns: C): Codec<Key.Of<C>> =>
  custom((elements) => Tuple.pack(elements), (packed) => Key.unpackAll(columns, packed, 0))

/** A value of any length, stored as chunks (`store/transaction/operations/chunks.ts`). */
export const chunked = <A>(codec: Codec<A>): Codec<A> => ({ ...codec, isChunked: true })
