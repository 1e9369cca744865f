/**
 * Reads a server's state for display, without its definition. A state can have megabytes, so an operator can also
 * browse it in parts, by a path such as `["items", 3]`. Each part carries its *mask* from the manifest, which says what
 * is redacted.
 *
 * The *manifest* is the stored description of the server's definition. `match(mask, data)` is `undefined` if the data
 * must be hidden. The *header* is the server's row with the size and the schema version of its state.
 */
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import type { KeyValue } from "../../../../Backend.ts"
import type { Transaction } from "../../../../Transaction.ts"
import { formatValue } from "../../../base/diagnostics/formatValue.ts"
import { tryOr } from "../../../base/diagnostics/safeInspection.ts"
import { prefixOf, sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { packValue } from "../../../base/encoding/codec.ts"
import type { Page } from "../../../base/encoding/page.ts"
import { isBytes } from "../../../base/platform/realms.ts"
import { ANY, child, type Mask, match } from "../../../base/redaction/mask.ts"
import { maskOfVersion } from "../../../base/redaction/maskVersions.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { parseRows, rowSize, toJson } from "../../../server/state/read.ts"
import type { ServerKeys } from "../../../server/storage/layout/layout.ts"
import type { ServerManifest } from "../../../server/storage/manifest/manifest.ts"
import * as Header from "../../../server/storage/rows/header.ts"
import { loadResumably } from "../../../server/storage/state/state.ts"
import { STATE_LIMIT_BYTES } from "../../../server/storage/state/stateSize.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../../store/transaction/attempt/service.ts"
import { type Display, NO_MANIFEST, toDisplayValue, type Value } from "../display/values.ts"
import type { InvalidOption, LookupError } from "../operation/errors.ts"
import type * as Input from "../operation/input.ts"
import * as Pagination from "../operation/listOptions.ts"
import { readManifest } from "../operation/nameLookup.ts"
import { invalidOption } from "../operation/refusals.ts"
import { findServer } from "./list.ts"

/** Maximum size of a state that is shown as a whole by default. */
const MAX_WHOLE_BYTES = 2_000_000

/** Maximum size of a state that is shown in parts or in full. Only a migration can take a state beyond the limit. */
const MAX_READ_BYTES = 3 * STATE_LIMIT_BYTES

/** An object or an array above this size is listed without its value. */
const MAX_INLINE_BYTES = 1_000

const STRING_PAGE_CHARS = 20_000

/**
 * Options of `Admin.servers.state`.
 *
 * @stability unstable
 */
export interface StateOptions {
  /** The keys and array indexes that lead to the part. Default: `[]`, the whole state. */
  readonly path?: ReadonlyArray<string | number> | undefined
  /** Maximum number of items in the page, from 1 to 200. Default: 50. */
  readonly limit?: number | undefined
  /** The `cursor` of the previous page. It is a position, so a change of the state can skip or repeat items. */
  readonly cursor?: string | undefined
  /** Shows a state whose definition has no manifest. It may contain secrets. Default: `false`. */
  readonly values?: boolean | undefined
}

/**
 * A part of a state, in the JSON form of its schema. A hidden or unreadable part has the kind `"value"`.
 *
 * @stability unstable
 */
export interface StateNode {
  readonly kind: "object" | "array" | "value"
  /** The number of entries of an object or an array. */
  readonly count: number | undefined
  /** `undefined` for an object or an array that is too large to show at once. Request it by its path. */
  readonly value: Value | undefined
}

/**
 * An entry of an object or an array. Append `key` to the path to request it.
 *
 * @stability unstable
 */
export interface StateItem extends StateNode {
  readonly key: string
}

/**
 * A page of one part of a state, as returned by `Admin.servers.state`. An object or an array has its entries in `items`.
 * Any other part has a `value`. A long string continues on the next page.
 *
 * @stability unstable
 */
export interface StatePage extends StateNode, Page<StateItem> {
  readonly path: ReadonlyArray<string>
}

/** The context that all queries on one server share. */
export interface ReadContext {
  readonly tx: Attempt
  readonly keys: ServerKeys
  readonly manifest: ServerManifest | undefined
  /** Whether to show values even without a manifest, when nothing says which fields are secret. */
  readonly values: boolean
  /** Whether to show long values without shortening them. */
  readonly full: boolean
}

export const makeReadContext = Effect.fnUntraced(
  function*(input: Input.Server & Pick<StateOptions, "values"> & Pick<Display, "full">) {
    const [{ keys, tx }, manifest] = yield* allReads([
      findServer(input),
      withAttempt((tx) => readManifest(tx, input.definition))
    ])
    return {
      tx,
      keys,
      manifest,
      values: input.values === true,
      full: input.full === true
    }
  }
)

interface Part {
  readonly data: unknown
  readonly mask: Mask
}

/** Reads and decodes a state of at most `maxBytes`, or fails with the value to show in its place. */
const readJson = Effect.fnUntraced(function*(
  { keys, manifest, tx, values }: ReadContext,
  header: Header.ServerHeader,
  maxBytes: number
): Effect.fn.Return<Result.Result<Part, Value>> {
  const bytes = header.stateSize ?? 0
  if (bytes > maxBytes) return Result.fail({ _tag: "TooLarge", bytes })
  const mask = manifest === undefined ? ANY : maskOfVersion(manifest.states, header.stateVersion)
  if (manifest === undefined && !values) return Result.fail({ _tag: "Hidden", reason: NO_MANIFEST, bytes })
  // The size in a damaged header can be wrong, so the read has a limit of its own. It is higher, because the stored
  // rows repeat the ids of array items, which the header's size counts only once.
  const maxRowBytes = 3 * maxBytes
  const sizeOf = (rows: ReadonlyArray<KeyValue>) =>
    rows.reduce((sum, { key, value }) => sum + rowSize(keys.state, key, value.length), 0)
  const decode = (rows: ReadonlyArray<KeyValue>): Result.Result<unknown, Value> => {
    if (rows.length === 0) return Result.fail({ _tag: "Unreadable", problem: "the state is missing", bytes })
    if (sizeOf(rows) > maxRowBytes) return Result.fail({ _tag: "TooLarge", bytes: sizeOf(rows) })
    return Result.try({
      try: () => toJson(parseRows(rows, keys.state), []),
      catch: (thrown): Value => {
        const describe = () => sanitizeText(String((thrown as { problem?: unknown }).problem ?? thrown))
        return { _tag: "Unreadable", problem: tryOr(describe, "the state cannot be decoded"), bytes }
      }
    })
  }
  const read = yield* loadResumably(tx, keys, header, {
    identity: [maxBytes],
    decode: (rows) => Effect.succeed(decode(rows)),
    isEnough: (rows) => sizeOf(rows) > maxRowBytes
  })
  return Result.map(read, (data) => ({ data, mask }))
})

/** Reads a whole state for display. Its `bytes` is the state's size. */
export const readWholeState = (source: ReadContext, header: Header.ServerHeader): Effect.Effect<Value> =>
  Effect.map(
    readJson(source, header, source.full ? MAX_READ_BYTES : MAX_WHOLE_BYTES),
    (read) => Result.merge(Result.map(read, (part) => display(part, header.stateSize ?? 0, source.full)))
  )

const display = ({ data, mask }: Part, bytes: number, full = false): Value =>
  toDisplayValue(data, bytes, { mask, values: false, full })

/** Returns the keys of an object or an array that may be shown, and `undefined` for any other part. */
const keysOf = ({ data, mask }: Part): ReadonlyArray<string> | undefined =>
  Predicate.isObjectOrArray(data) && !isBytes(data) && match(mask, data) !== undefined
    ? Object.keys(data)
    : undefined

const childOf = ({ data, mask }: Part, key: string): Part => ({
  data: (data as Record<string, unknown>)[key],
  mask: child(match(mask, data)!, key)
})

const kindOf = ({ data }: Part): StateNode["kind"] => Array.isArray(data) ? "array" : "object"

/** The stored size of a part would tell the length of a secret inside it, so this measures what is shown. */
const displayPart = (part: Part): Value => {
  const value = display(part, 0)
  return value._tag === "Shown" ? { ...value, bytes: packValue(value.value).length } : value
}

const toItem = (parent: Part, key: string): StateItem => {
  const part = childOf(parent, key)
  const count = keysOf(part)?.length
  if (count === undefined) return { key, kind: "value", count, value: display(part, packValue(part.data).length) }
  const isLarge = packValue(part.data).length > MAX_INLINE_BYTES
  return { key, kind: kindOf(part), count, value: isLarge ? undefined : displayPart(part) }
}

/** Follows a path. It ends early at a hidden part, so that an error never reveals which keys that part has. */
const findPart = (root: Part, path: ReadonlyArray<string>): Effect.Effect<Part, InvalidOption> => {
  let part = root
  for (const [depth, key] of path.entries()) {
    if (match(part.mask, part.data) === undefined) break
    if (keysOf(part)?.includes(key) !== true) {
      const parent = depth === 0 ? "the state" : `the state at ${formatValue(path.slice(0, depth))}`
      const entry = formatValue([key]).slice(1, -1)
      return invalidOption("path", `does not exist: ${parent} has no entry ${entry}`)
    }
    part = childOf(part, key)
  }
  return Effect.succeed(part)
}

const toPage = (part: Part, offset: number, limit: number): Omit<StatePage, "path"> => {
  const cursorAt = (position: number, length: number) => position < length ? String(position) : undefined
  const keys = keysOf(part)
  if (keys !== undefined) {
    const items = keys.slice(offset, offset + limit).map((key) => toItem(part, key))
    const cursor = cursorAt(offset + limit, keys.length)
    return { kind: kindOf(part), count: keys.length, value: undefined, items, cursor }
  }
  const { data } = part
  const value = display(part, packValue(data).length)
  if (value._tag !== "Shown" || typeof data !== "string") return toValuePage(value)
  const text = prefixOf(data.slice(offset), STRING_PAGE_CHARS)
  const cursor = cursorAt(offset + text.length, data.length)
  return { ...toValuePage({ ...value, value: text, isTruncated: cursor !== undefined }), cursor }
}

const toValuePage = (value: Value): Omit<StatePage, "path"> => ({
  kind: "value",
  count: undefined,
  value,
  items: [],
  cursor: undefined
})

export const getState = Effect.fnUntraced(
  function*(
    options: Input.ServerPage & { readonly path: ReadonlyArray<string | number> }
  ): Effect.fn.Return<StatePage, LookupError, Transaction> {
    const { cursor = "0", limit, path: segments } = options
    if (!/^\d{1,9}$/.test(cursor)) return yield* Pagination.invalidCursor(cursor)
    const path = segments.map(String)
    const source = yield* makeReadContext(options)
    const headerBytes = yield* source.tx.get(source.keys.header, "snapshot")
    const header = Header.tryDecode(headerBytes)
    if (header === undefined) {
      const problem = headerBytes === undefined ? "the server has no state" : "the server's header is damaged"
      return { path, ...toValuePage({ _tag: "Unreadable", problem, bytes: 0 }) }
    }
    const root = yield* readJson(source, header, MAX_READ_BYTES)
    if (Result.isFailure(root)) return { path, ...toValuePage(root.failure) }
    return { path, ...toPage(yield* findPart(root.success, path), Number(cursor), limit) }
  }
)
