/**
 * Finds servers by any element of their tuids. An index of the elements would cost every new server more keys, so the
 * search scans the lists of tuids, up to a fixed number of rows. When it meets many tuids with the same first elements,
 * it looks up the id directly after those, and leaves the rest of that group for last.
 *
 * For example, a search for `zoe` meets a page of tuids that begin with `"cart"`. It reads `["cart", "zoe"]` directly
 * and continues after the carts, so that a million carts do not use up the limit before `["user", "zoe"]` is reached.
 */
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../../Transaction.ts"
import * as Tuple from "../../../../Tuple.ts"
import { keyAfter } from "../../../base/encoding/singleKey.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import { unpackOrEmpty } from "../../../base/encoding/unpackOrEmpty.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { getIndexKeys, ReadyMarkers, ServerList } from "../../../queue/readyIndex.ts"
import { DeadIndex } from "../../../queue/spaces.ts"
import type { Address } from "../../../server/storage/layout/layout.ts"
import { LoadFailures } from "../../../server/storage/state/loadFailure.ts"
import { withAttempt } from "../../../store/transaction/attempt/service.ts"

const MAX_ROWS = 50_000
const PAGE_ROWS = 500
const CONCURRENT_PAGES = 32

/** The last rows of a page are taken for the start of a large group if this many have the same first elements. */
const GROUP_ROWS = 100

/** No tuid is longer, and a longer key could exceed the size limit. */
export const MAX_ID_BYTES = 9_000

/** Runs one read of a search. */
export type Transact<E, R> = <A>(read: Effect.Effect<A, never, Transaction>) => Effect.Effect<A, E, R>

/** A part of a table whose keys end with the tuids of the definition `name`. */
interface TuidRange extends Tuple.KeyRange {
  readonly name: string
  readonly table: Uint8Array
}

/** Returns the range of the ids that start with `id`: longer arrays, and longer strings in the last position. */
export const prefixRange = (id: Tuple.Element, parent: Uint8Array): Tuple.KeyRange => {
  const last = Array.isArray(id) ? id.at(-1) : id
  // Strings and arrays end with a terminator.
  let terminators = 0
  if (Array.isArray(id)) terminators++
  if (typeof last === "string") terminators++
  const packed = Tuple.pack([id], parent)
  return Ranges.subtree(packed.slice(0, packed.length - terminators))
}

/**
 * Returns the tables that list a definition's tuids. `ServerList` has only the servers with a state. One without a
 * state has pending work (`ReadyMarkers`), has dead letters (`DeadIndex`) or has failed to load (`LoadFailures`).
 */
export const tuidRanges = (tenantPrefix: Uint8Array, name: string): ReadonlyArray<TuidRange> =>
  [ServerList, ReadyMarkers, DeadIndex, LoadFailures].map((rows) => {
    const table = rows.prefixOf(getIndexKeys(tenantPrefix, name))
    const { begin, end } = Ranges.descendants(table)
    return { name, table, begin, end }
  })

const tuidOf = (key: Uint8Array, table: Uint8Array): Tuple.Tuple => {
  const tuid = unpackOrEmpty(key, table).at(-1)
  return Array.isArray(tuid) ? tuid : []
}

const elementsOf = (tuple: Tuple.Tuple): Tuple.Tuple =>
  tuple.flatMap((element) => Array.isArray(element) ? [element, ...elementsOf(element)] : [element])

const isEqual = (a: Tuple.Element, b: Tuple.Element): boolean =>
  typeof a === "string" || typeof b === "string" ? a === b : Tuple.compare([a], [b]) === 0

const startsWith = (element: Tuple.Element, id: Tuple.Element): boolean =>
  typeof element === "string" && typeof id === "string" && element.startsWith(id)

/**
 * Detects that a full page ends in a group of tuids with the same first elements, such as `["cart", …]`. Returns where
 * the group ends, and for each id the range to read directly, such as that of `["cart", "zoe"]`.
 */
const findGroup = ({ table }: TuidRange, keys: ReadonlyArray<Uint8Array>, ids: Tuple.Tuple) => {
  const first = tuidOf(keys.at(-GROUP_ROWS)!, table)
  const last = tuidOf(keys.at(-1)!, table)
  const length = last.findIndex((element, index) => index >= first.length || !isEqual(element, first[index]!))
  if (length <= 0) return undefined
  const shared = last.slice(0, length)
  const parent = Tuple.pack(unpackOrEmpty(keys.at(-1)!, table).slice(0, -1), table)
  const starts = ids.map((id) => shared.concat([id])).filter((start) => Tuple.pack(start).length <= MAX_ID_BYTES)
  return { end: Ranges.nestedSubtree(shared, parent).end, lookups: starts.map((start) => prefixRange(start, parent)) }
}

/** Returns the servers with an element that equals one of `ids`, and those with an element that starts with one. A server can appear twice. */
export const findByElement = Effect.fnUntraced(
  function*<E, R>(ranges: ReadonlyArray<TuidRange>, ids: Tuple.Tuple, transact: Transact<E, R>) {
    const equal: Array<Address> = []
    const partial: Array<Address> = []
    const pending = [...ranges]
    const postponed: Array<TuidRange> = []

    const collect = ({ name, table }: TuidRange, key: Uint8Array) => {
      const tuid = tuidOf(key, table)
      const elements = elementsOf(tuid)
      if (elements.some((element) => ids.some((id) => isEqual(element, id)))) equal.push({ name, tuid })
      else if (elements.some((element) => ids.some((id) => startsWith(element, id)))) partial.push({ name, tuid })
    }

    const continueAfter = (range: TuidRange, keys: ReadonlyArray<Uint8Array>) => {
      const rest = { ...range, begin: keyAfter(keys.at(-1)!) }
      const group = findGroup(range, keys, ids)
      if (group === undefined) pending.push(rest)
      else if (Tuple.compareBytes(group.end, range.end) >= 0) postponed.push(rest)
      else {
        for (const lookup of group.lookups) {
          if (Tuple.compareBytes(lookup.end, rest.begin) > 0) pending.push({ ...range, ...lookup })
        }
        pending.push({ ...range, begin: group.end })
        postponed.push({ ...rest, end: group.end })
      }
    }

    for (let rowCount = 0; rowCount < MAX_ROWS && pending.length + postponed.length > 0;) {
      const batch = (pending.length > 0 ? pending : postponed).splice(0, CONCURRENT_PAGES)
      const pages = yield* transact(
        withAttempt((tx) =>
          allReads(batch.map(({ begin, end }) => tx.getRange(begin, end, { limit: PAGE_ROWS, snapshot: true })))
        )
      )
      for (const [index, range] of batch.entries()) {
        const keys = pages[index]!.map(({ key }) => key)
        rowCount += keys.length
        for (const key of keys) collect(range, key)
        if (keys.length === PAGE_ROWS) continueAfter(range, keys)
      }
    }
    return { equal, partial, isComplete: pending.length + postponed.length === 0 }
  }
)
