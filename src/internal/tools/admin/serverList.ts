/**
 * The servers of a tenant, looked at one by one: what each has to do, whether it is stuck. By snapshot: looking conflicts
 * with nobody. A page is bounded by how many it looks at, whatever it finds, by how many bytes it reads, and by its time.
 */
import * as Clock from "effect/Clock"
import type * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import { sanitizeText } from "../../diagnostics/sanitize.ts"
import * as Counters from "../../encoding/counters.ts"
import * as Ranges from "../../encoding/tuple/ranges.ts"
import * as Envelopes from "../../queue/envelope.ts"
import * as Queue from "../../queue/queue.ts"
import { validateDefinitionName } from "../../server/definition/compile.ts"
import type { MessageKind } from "../../server/definition/model.ts"
import * as Header from "../../server/storage/header.ts"
import { type Address, firstServer, problemOfTuid, ServerKeys, serversPrefix } from "../../server/storage/layout.ts"
import { decode, type DefinitionRecord, recordKey } from "../../server/storage/manifest.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import type { InvalidOption, NameNotFound, ServerLookupError } from "./errors.ts"
import { requireDefinition, requireServer } from "./lookup.ts"
import * as Paging from "./pagination.ts"
import { atMost, type PageAfter, streamOf } from "./scan.ts"
import { type Tuid, tuidOf } from "./tupleSyntax.ts"

/** The most rows of one page. */
export const PAGE_LIMIT = 1_000

const PAGE_DEFAULT = 100

/** One page looks at so many servers: a transaction ends within its five seconds on a far store, too. */
const LOOK_LIMIT = 1_000

/** And so long: a transaction that begins anew because it was too slow would be so again. */
const LOOK_MILLIS = 2_000

/** Looks at servers that are under way at a time. */
const TOGETHER = 16

/** A page ends early when first messages have so many bytes. */
const PAGE_BYTES = 5_000_000

/** Older than this, a message or a lock is one that somebody should look at. */
const STUCK_MILLIS = 60_000

/**
 * Why a server is stuck: its oldest message is old, its lock is held for long, its first message has crashed, nobody that
 * runs can read its first message, it has dead letters, what is stored of it cannot be read.
 *
 * @since 0.1.0
 * @category models
 */
export type StuckReason = "oldQueue" | "longLock" | "crashing" | "unreadable" | "deadLetters" | "damaged"

/**
 * A server, as a list shows it. Times are milliseconds since 1970.
 *
 * @since 0.1.0
 * @category models
 */
export interface ServerRow {
  /** The name of its definition. With `tuid`, it is the server's address. */
  readonly server: string
  readonly tuid: Tuid
  /** `undefined` where no record of the definition says so. */
  readonly hosted: boolean | undefined
  /** Whether it has a state: one whose first message has not been handled has none. */
  readonly hasState: boolean
  /** Messages that wait or are under the lock. */
  readonly queueLength: number
  /**
   * Messages that were pushed, and those that were taken off the queue: since the server was made, or, of a hosted one, since
   * it had nothing to do.
   */
  readonly pushed: number
  readonly taken: number
  /** When the first message that waits was sent, by its sender's clock. */
  readonly oldestAt: number | undefined
  /** How often handling the first message failed. */
  readonly attempts: number
  /** Since when nobody can read the first message. */
  readonly unreadableSince: number | undefined
  readonly lock: LockRow | undefined
  readonly deadLetters: number
  readonly timers: number
  readonly keys: number
  readonly stuck: ReadonlyArray<StuckReason>
  /** What cannot be read of it. */
  readonly problems: ReadonlyArray<string>
}

/**
 * A lock that is held.
 *
 * @since 0.1.0
 * @category models
 */
export interface LockRow {
  readonly tag: string
  readonly kind: MessageKind
  readonly since: number
  /** How often handling its message failed before; `undefined` for one that came past the queue. */
  readonly attempts: number | undefined
}

/**
 * A page of servers. `looked` is how many it looked at; `next` is where the following page begins, `undefined` after the
 * last one. A page can be empty and not be the last one.
 *
 * @since 0.1.0
 * @category models
 */
export interface ServerPage {
  readonly servers: ReadonlyArray<ServerRow>
  readonly looked: number
  readonly next: string | undefined
}

/**
 * Which servers a page shows.
 *
 * @since 0.1.0
 * @category models
 */
export interface ServerOptions {
  /** Those of one definition. */
  readonly server?: string | undefined
  /** Those whose tuids begin with these elements. */
  readonly prefix?: Tuple.Tuple | undefined
  /** Only those that are stuck. */
  readonly stuck?: boolean | undefined
  /** From when on a message or a lock is old: a minute if absent. */
  readonly olderThan?: Duration.Input | undefined
  /** 1 to 1,000; 100 if absent. */
  readonly limit?: number | undefined
  /**
   * How many servers the page looks at, whatever it finds: 1 to 1,000; 1,000 if absent. On a file that another process
   * writes to without a pause, only a short transaction sees one state to its end: give few, and go on with `after`.
   */
  readonly look?: number | undefined
  /** The `next` of the page before. */
  readonly after?: string | undefined
}

const RECORDS = Symbol("effect-dgen/inspect/records")

/** The record of a definition; each is read once in a transaction. */
export const recordOf = (
  tx: Attempt,
  name: string
): Effect.Effect<DefinitionRecord | undefined> => {
  const known = tx.getLocal<Map<string, DefinitionRecord | undefined>>(RECORDS) ?? new Map()
  if (known.has(name)) return Effect.succeed(known.get(name))
  return Effect.map(tx.get(recordKey(tx.prefix, name), true), (bytes) => {
    const record = decode(bytes)
    known.set(name, record)
    tx.setLocal(RECORDS, known)
    return record
  })
}

/** The keys of a server, for operations that do not wake it and so need not know whether it is hosted. */
export const bareKeys = (tx: Attempt, { name, tuid }: Address): ServerKeys =>
  new ServerKeys(tx.prefix, tuid, { name, hosted: false })

/** Validates the two arguments that address a server. */
export const checkAddress = (name: string, tuid: Tuple.Tuple): Effect.Effect<Address, InvalidOption> => {
  const nameProblem = validateDefinitionName(name)
  if (nameProblem !== undefined) return Paging.refuse("definition", nameProblem)
  const problem = problemOfTuid(tuid)
  return problem === undefined ? Effect.succeed({ name, tuid }) : Paging.refuse("tuid", `cannot be used: ${problem}`)
}

/** The address of a server that exists. */
export const findServer = (
  tx: Attempt,
  name: string,
  tuid: Tuple.Tuple
): Effect.Effect<Address, ServerLookupError> =>
  Effect.tap(checkAddress(name, tuid), (address) => requireServer(tx, address))

/** A server, and how many bytes were read of it. */
interface Looked {
  readonly row: ServerRow
  readonly bytes: number
}

/** Reads the summary of a server that exists. */
export const lookAt = Effect.fnUntraced(function*(
  tx: Attempt,
  address: Address,
  olderMillis: number = STUCK_MILLIS
): Effect.fn.Return<Looked> {
  const keys = bareKeys(tx, address)
  const counter = (key: Uint8Array) => Effect.map(tx.get(key, true), Counters.read)
  const [head, [first], pushed, taken, dead, timers, keyed] = yield* Effect.all([
    tx.get(keys.head, true),
    Queue.peek(tx, keys, 1),
    counter(keys.push),
    counter(keys.pop),
    counter(keys.deadCount),
    counter(keys.timerCount),
    counter(keys.keyed.count)
  ], { concurrency: "unbounded" })
  const record = yield* recordOf(tx, address.name)
  const row = rowOf(
    {
      server: address.name,
      tuid: tuidOf(address.tuid),
      hosted: record?.hosted,
      hasState: head !== undefined,
      pushed,
      taken,
      deadLetters: dead,
      timers,
      keys: keyed
    },
    head,
    first
  )
  return { row: { ...row, stuck: stuckBy(row, tx.timeMillis - olderMillis) }, bytes: first?.bytes.length ?? 0 }
})

type Counted = Pick<
  ServerRow,
  "tuid" | "server" | "hosted" | "hasState" | "pushed" | "taken" | "deadLetters" | "timers" | "keys"
>

const rowOf = (counted: Counted, bytes: Uint8Array | undefined, first: Queue.Item | undefined): ServerRow => {
  const problems: Array<string> = []
  const decoded = bytes === undefined ? undefined : Header.decode(bytes)
  if (decoded !== undefined && Result.isFailure(decoded)) problems.push(decoded.failure)
  const head = decoded && Result.getOrUndefined(decoded)
  const envelope = first && Envelopes.decode(first.message)
  if (envelope !== undefined && Result.isFailure(envelope)) problems.push(`the first message: ${envelope.failure}`)
  const sent = (envelope && Result.getOrUndefined(envelope)?.millis) ?? 0
  const lock = head?.lock
  return {
    ...counted,
    queueLength: counted.pushed - counted.taken + (head === undefined ? 0 : Header.kept(head)),
    oldestAt: sent === 0 ? undefined : sent,
    attempts: first?.attempts ?? 0,
    unreadableSince: first?.firstSeenMillis,
    lock: lock && { tag: sanitizeText(lock.tag), kind: lock.kind, since: lock.millis, attempts: lock.attempts },
    stuck: [],
    problems
  }
}

const stuckBy = (row: ServerRow, beforeMillis: number): ReadonlyArray<StuckReason> => {
  const reasons: ReadonlyArray<readonly [StuckReason, boolean]> = [
    ["oldQueue", row.oldestAt !== undefined && row.oldestAt <= beforeMillis],
    ["longLock", row.lock !== undefined && row.lock.since <= beforeMillis],
    ["crashing", row.attempts > 0],
    ["unreadable", row.unreadableSince !== undefined],
    ["deadLetters", row.deadLetters > 0],
    ["damaged", row.problems.length > 0]
  ]
  return reasons.flatMap(([reason, holds]) => holds ? [reason] : [])
}

/** Some addresses, and where the scan continues. */
interface Found {
  readonly addresses: ReadonlyArray<Address>
  readonly looked: number
  readonly next: Uint8Array | undefined
}

/** At most `limit` steps of a scan over the servers in a range. It seeks to the tuids with `prefix` in each definition. */
const scan = Effect.fnUntraced(function*(
  tx: Attempt,
  { begin, end }: Tuple.KeyRange,
  prefix: Tuple.Tuple,
  limit: number
): Effect.fn.Return<Found> {
  const addresses: Array<Address> = []
  let looked = 0
  let at = begin
  for (let step = 0; step < limit; step++) {
    const found = yield* firstServer(tx, { begin: at, end })
    if (found === undefined) return { addresses, looked, next: undefined }
    const { address, key, next } = found
    const seek = address && seekFrom(key, Tuple.pack([address.name], serversPrefix(tx.prefix)), prefix)
    at = seek ?? next
    if (Tuple.compareBytes(at, end) > 0) at = end
    if (seek !== undefined) continue
    looked++
    if (address !== undefined) addresses.push(address)
  }
  return { addresses, looked, next: at }
})

/** Where a scan continues after a key of a definition whose tuid lacks `prefix`; `undefined` if the tuid has it. */
const seekFrom = (key: Uint8Array, definition: Uint8Array, prefix: Tuple.Tuple): Uint8Array | undefined => {
  const { begin, end } = Ranges.nestedSubtree(prefix, definition)
  if (Tuple.compareBytes(key, begin) < 0) return begin
  return Tuple.compareBytes(key, end) < 0 ? undefined : Ranges.endOf(definition)
}

interface Checked {
  readonly limit: number
  readonly look: number
  readonly olderMillis: number
  readonly server: string | undefined
  readonly prefix: Tuple.Tuple | undefined
  readonly stuck: boolean
  readonly after: string | undefined
}

const check = Effect.fnUntraced(function*(input: ServerOptions | undefined): Effect.fn.Return<Checked, InvalidOption> {
  const { after, limit, look, olderThan, prefix, server, stuck = false } = yield* Paging.optionsOf(input)
  if (server !== undefined && validateDefinitionName(server) !== undefined) {
    return yield* Paging.refuse("server", "must be the name of a definition")
  }
  if (prefix !== undefined) {
    const packed = Array.isArray(prefix) ? Tuple.packResult(prefix) : undefined
    if (packed === undefined || Result.isFailure(packed)) {
      return yield* Paging.refuse("prefix", "must be the first elements of tuids, such as [\"cart\"]")
    }
  }
  return {
    limit: yield* Paging.limitOf(limit, PAGE_DEFAULT, PAGE_LIMIT),
    look: yield* Paging.limitOf(look, LOOK_LIMIT, LOOK_LIMIT, "look"),
    olderMillis: yield* Paging.millisOf("olderThan", olderThan, STUCK_MILLIS),
    server,
    prefix,
    stuck: stuck === true,
    after
  }
})

/** A page of servers. */
export const servers = (
  input?: ServerOptions
): Effect.Effect<ServerPage, InvalidOption | NameNotFound, Transaction> =>
  Effect.flatMap(CurrentAttempt, (tx) => Effect.flatMap(check(input), (checked) => pageOf(tx, checked)))

const pageOf = Effect.fnUntraced(function*(
  tx: Attempt,
  checked: Checked
): Effect.fn.Return<ServerPage, InvalidOption | NameNotFound> {
  const { prefix = [], server, stuck } = checked
  if (server !== undefined) yield* requireDefinition(tx, server)
  const under = serversPrefix(tx.prefix)
  const range = server === undefined
    ? Ranges.descendants(under)
    : Ranges.nestedSubtree(prefix, Tuple.pack([server], under))
  let at: Uint8Array | undefined = yield* Paging.beginOf(range, under, checked.after)
  const found: Array<ServerRow> = []
  let looked = 0
  let bytes = 0
  const until = (yield* Clock.currentTimeMillis) + LOOK_MILLIS
  while (at !== undefined && found.length < checked.limit && looked < checked.look && bytes < PAGE_BYTES) {
    if ((yield* Clock.currentTimeMillis) > until) break
    const limit = Math.min(TOGETHER, checked.limit - found.length, checked.look - looked)
    const some: Found = yield* scan(tx, { begin: at, end: range.end }, prefix, limit)
    const seen = yield* Effect.forEach(some.addresses, (address) => lookAt(tx, address, checked.olderMillis), {
      concurrency: TOGETHER
    })
    for (const one of seen) {
      bytes += one.bytes
      if (!stuck || one.row.stuck.length > 0) found.push(one.row)
    }
    looked += some.looked
    at = some.next
  }
  return { servers: found, looked, next: at === undefined ? undefined : Paging.cursorAt(at, under) }
})

/** A page as a walk needs it. */
export const walked =
  (input?: ServerOptions): PageAfter<ServerRow, InvalidOption | NameNotFound> => (limit, after, look) =>
    Effect.map(
      servers({
        ...input,
        limit: atMost(input?.limit, limit),
        look: atMost(input?.look, look),
        after: after ?? input?.after
      }),
      ({ looked, next, servers }) => ({ rows: servers, looked, next })
    )

/** All servers that are meant, page by page. */
export const allRows = (input?: ServerOptions) => streamOf(PAGE_DEFAULT, walked(input))
