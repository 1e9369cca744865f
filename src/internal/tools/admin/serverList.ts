/**
 * The servers of a tenant, looked at one by one: what each has to do, whether it is stuck. By snapshot: looking conflicts
 * with nobody. A page is bounded by how many it looks at, whatever it finds, by how many bytes it reads, and by its time.
 */
import * as Clock from "effect/Clock"
import type * as DateTime from "effect/DateTime"
import type * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import { sanitizeText } from "../../diagnostics/sanitize.ts"
import * as Counters from "../../encoding/counters.ts"
import * as Ranges from "../../encoding/tuple/ranges.ts"
import { toDateTime } from "../../jobs/definition/model.ts"
import * as Envelopes from "../../queue/envelope.ts"
import * as Queue from "../../queue/queue.ts"
import { validateDefinitionName } from "../../server/definition/compile.ts"
import type { MessageKind } from "../../server/definition/model.ts"
import * as Header from "../../server/storage/header.ts"
import { type Address, firstServer, validateTuid, ServerKeys, serversPrefix } from "../../server/storage/layout.ts"
import { decode, type ServerManifest, manifestKey } from "../../server/storage/manifest.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import type { InvalidOption, NameNotFound, ServerLookupError } from "./errors.ts"
import { requireDefinition, requireServer } from "./lookup.ts"
import * as Pagination from "./pagination.ts"
import { capLimit, type PageReader, type ScanPage, streamPages } from "./scan.ts"
import { type Tuid, toTuidRow } from "./tupleSyntax.ts"
import { toOptionalDateTime } from "./values.ts"

/** The most rows of one page. */
export const MAX_PAGE_SIZE = 1_000

const DEFAULT_PAGE_SIZE = 100

/** One page looks at so many servers: a transaction ends within its five seconds on a far store, too. */
const MAX_SCANNED_SERVERS = 1_000

/** And so long: a transaction that begins anew because it was too slow would be so again. */
const MAX_SCAN_MILLIS = 2_000

/** Looks at servers that are under way at a time. */
const READ_CONCURRENCY = 16

/** A page ends early when first messages have so many bytes. */
const MAX_PAGE_BYTES = 5_000_000

/** Older than this, a message or a lock is one that somebody should look at. */
const DEFAULT_OLDER_THAN_MILLIS = 60_000

/**
 * Why a server is stuck: its oldest message is old, its lock is held for long, its first message has crashed, nobody that
 * runs can read its first message, it has dead letters, what is stored of it cannot be read.
 *
 * @since 0.1.0
 * @category models
 */
export type StuckReason = "oldMessage" | "longLock" | "crashing" | "undecodable" | "deadLetters" | "damaged"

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
  readonly enqueued: number
  readonly dequeued: number
  /** When the first message that waits was sent, by its sender's clock. */
  readonly oldestAt: DateTime.Utc | undefined
  /** How often handling the first message failed. */
  readonly attempts: number
  /** Since when nobody can read the first message. */
  readonly undecodableSince: DateTime.Utc | undefined
  readonly lock: LockInfo | undefined
  readonly deadLetters: number
  readonly timers: number
  readonly idempotencyKeys: number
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
export interface LockInfo {
  /** Identifies this acquisition of the lock, in hexadecimal. */
  readonly token: string
  readonly tag: string
  readonly kind: MessageKind
  readonly since: DateTime.Utc
  /** How often handling its message failed before; `undefined` for one that came past the queue. */
  readonly attempts: number | undefined
}

/**
 * Which servers a page shows.
 *
 * @since 0.1.0
 * @category models
 */
export interface ServerListOptions {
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
  readonly scanLimit?: number | undefined
  /** The `next` of the page before. */
  readonly cursor?: string | undefined
}

const MANIFEST_CACHE = Symbol("effect-dgen/admin/manifests")

/** The record of a definition; each is read once in a transaction. */
export const readManifest = (
  tx: Attempt,
  name: string
): Effect.Effect<ServerManifest | undefined> => {
  const cache = tx.getLocal<Map<string, ServerManifest | undefined>>(MANIFEST_CACHE) ?? new Map()
  if (cache.has(name)) return Effect.succeed(cache.get(name))
  return Effect.map(tx.get(manifestKey(tx.prefix, name), true), (bytes) => {
    const manifest = decode(bytes)
    cache.set(name, manifest)
    tx.setLocal(MANIFEST_CACHE, cache)
    return manifest
  })
}

/** The keys of a server, for operations that do not wake it and so need not know whether it is hosted. */
export const serverKeysFor = (tx: Attempt, { name, tuid }: Address): ServerKeys =>
  new ServerKeys(tx.prefix, tuid, { name, hosted: false })

/** Validates the two arguments that address a server. */
export const validateAddress = (name: string, tuid: Tuple.Tuple): Effect.Effect<Address, InvalidOption> => {
  const nameProblem = validateDefinitionName(name)
  if (nameProblem !== undefined) return Pagination.invalidOption("definition", nameProblem)
  const problem = validateTuid(tuid)
  return problem === undefined ? Effect.succeed({ name, tuid }) : Pagination.invalidOption("tuid", `cannot be used: ${problem}`)
}

/** The address of a server that exists. */
export const findServer = (
  tx: Attempt,
  name: string,
  tuid: Tuple.Tuple
): Effect.Effect<Address, ServerLookupError> =>
  Effect.tap(validateAddress(name, tuid), (address) => requireServer(tx, address))

/** A server, and how many bytes were read of it. */
interface ServerSummary {
  readonly row: ServerRow
  readonly bytes: number
}

/** Reads the summary of a server that exists. */
export const readServerSummary = Effect.fnUntraced(function*(
  tx: Attempt,
  address: Address,
  olderThanMillis: number = DEFAULT_OLDER_THAN_MILLIS
): Effect.fn.Return<ServerSummary> {
  const keys = serverKeysFor(tx, address)
  const counter = (key: Uint8Array) => Effect.map(tx.get(key, true), Counters.read)
  const [header, [firstMessage], enqueued, dequeued, deadLetters, timers, idempotencyKeys] = yield* Effect.all([
    tx.get(keys.header, true),
    Queue.peek(tx, keys, 1),
    counter(keys.push),
    counter(keys.pop),
    counter(keys.deadCount),
    counter(keys.timerCount),
    counter(keys.idempotency.count)
  ], { concurrency: "unbounded" })
  const manifest = yield* readManifest(tx, address.name)
  const row = toServerRow(
    {
      server: address.name,
      tuid: toTuidRow(address.tuid),
      hosted: manifest?.hosted,
      hasState: header !== undefined,
      enqueued,
      dequeued,
      deadLetters,
      timers,
      idempotencyKeys
    },
    header,
    firstMessage
  )
  return { row: { ...row, stuck: findStuckReasons(row, tx.timeMillis - olderThanMillis) }, bytes: firstMessage?.bytes.length ?? 0 }
})

export const toLockInfo = ({ attempts, kind, millis, tag, token }: Header.ServerLock): LockInfo => ({
  token: Buffer.from(token).toString("hex"),
  tag: sanitizeText(tag),
  kind,
  since: toDateTime(millis),
  attempts
})

type BaseFields = Pick<
  ServerRow,
  "tuid" | "server" | "hosted" | "hasState" | "enqueued" | "dequeued" | "deadLetters" | "timers" | "idempotencyKeys"
>

const toServerRow = (base: BaseFields, bytes: Uint8Array | undefined, firstMessage: Queue.Item | undefined): ServerRow => {
  const problems: Array<string> = []
  const decoded = bytes === undefined ? undefined : Header.decode(bytes)
  if (decoded !== undefined && Result.isFailure(decoded)) problems.push(decoded.failure)
  const header = decoded && Result.getOrUndefined(decoded)
  const envelope = firstMessage && Envelopes.decode(firstMessage.message)
  if (envelope !== undefined && Result.isFailure(envelope)) problems.push(`the first message: ${envelope.failure}`)
  const sentMillis = (envelope && Result.getOrUndefined(envelope)?.millis) ?? 0
  const lock = header?.lock
  return {
    ...base,
    queueLength: base.enqueued - base.dequeued + (header === undefined ? 0 : Header.countLockedMessages(header)),
    oldestAt: sentMillis === 0 ? undefined : toDateTime(sentMillis),
    attempts: firstMessage?.attempts ?? 0,
    undecodableSince: toOptionalDateTime(firstMessage?.firstSeenMillis),
    lock: lock && toLockInfo(lock),
    stuck: [],
    problems
  }
}

const findStuckReasons = (row: ServerRow, cutoffMillis: number): ReadonlyArray<StuckReason> => {
  const reasons: ReadonlyArray<readonly [StuckReason, boolean]> = [
    ["oldMessage", row.oldestAt !== undefined && row.oldestAt.epochMilliseconds <= cutoffMillis],
    ["longLock", row.lock !== undefined && row.lock.since.epochMilliseconds <= cutoffMillis],
    ["crashing", row.attempts > 0],
    ["undecodable", row.undecodableSince !== undefined],
    ["deadLetters", row.deadLetters > 0],
    ["damaged", row.problems.length > 0]
  ]
  return reasons.flatMap(([reason, applies]) => applies ? [reason] : [])
}

/** Some addresses, and where the scan continues. */
interface AddressBatch {
  readonly addresses: ReadonlyArray<Address>
  readonly scanned: number
  readonly next: Uint8Array | undefined
}

/** At most `limit` steps of a scan over the servers in a range. It seeks to the tuids with `prefix` in each definition. */
const scanAddresses = Effect.fnUntraced(function*(
  tx: Attempt,
  { begin, end }: Tuple.KeyRange,
  prefix: Tuple.Tuple,
  limit: number
): Effect.fn.Return<AddressBatch> {
  const addresses: Array<Address> = []
  let scanned = 0
  let position = begin
  for (let step = 0; step < limit; step++) {
    const found = yield* firstServer(tx, { begin: position, end })
    if (found === undefined) return { addresses, scanned, next: undefined }
    const { address, key, next } = found
    const seek = address && seekToPrefix(key, Tuple.pack([address.name], serversPrefix(tx.prefix)), prefix)
    position = seek ?? next
    if (Tuple.compareBytes(position, end) > 0) position = end
    if (seek !== undefined) continue
    scanned++
    if (address !== undefined) addresses.push(address)
  }
  return { addresses, scanned, next: position }
})

/** Where a scan continues after a key of a definition whose tuid lacks `prefix`; `undefined` if the tuid has it. */
const seekToPrefix = (key: Uint8Array, definition: Uint8Array, prefix: Tuple.Tuple): Uint8Array | undefined => {
  const { begin, end } = Ranges.nestedSubtree(prefix, definition)
  if (Tuple.compareBytes(key, begin) < 0) return begin
  return Tuple.compareBytes(key, end) < 0 ? undefined : Ranges.endOf(definition)
}

interface ValidatedListOptions {
  readonly limit: number
  readonly scanLimit: number
  readonly olderThanMillis: number
  readonly server: string | undefined
  readonly prefix: Tuple.Tuple | undefined
  readonly stuck: boolean
  readonly cursor: string | undefined
}

const validateListOptions = Effect.fnUntraced(function*(input: ServerListOptions | undefined): Effect.fn.Return<ValidatedListOptions, InvalidOption> {
  const { cursor, limit, scanLimit, olderThan, prefix, server, stuck = false } = yield* Pagination.validateOptions(input)
  if (server !== undefined && validateDefinitionName(server) !== undefined) {
    return yield* Pagination.invalidOption("server", "must be the name of a definition")
  }
  if (prefix !== undefined) {
    const packed = Array.isArray(prefix) ? Tuple.packResult(prefix) : undefined
    if (packed === undefined || Result.isFailure(packed)) {
      return yield* Pagination.invalidOption("prefix", "must be the first elements of tuids, such as [\"cart\"]")
    }
  }
  return {
    limit: yield* Pagination.validateLimit(limit, DEFAULT_PAGE_SIZE, MAX_PAGE_SIZE),
    scanLimit: yield* Pagination.validateLimit(scanLimit, MAX_SCANNED_SERVERS, MAX_SCANNED_SERVERS, "scanLimit"),
    olderThanMillis: yield* Pagination.validateDuration("olderThan", olderThan, DEFAULT_OLDER_THAN_MILLIS),
    server,
    prefix,
    stuck: stuck === true,
    cursor
  }
})

/** A page of servers. */
export const listServers = (
  input?: ServerListOptions
): Effect.Effect<ScanPage<ServerRow>, InvalidOption | NameNotFound, Transaction> =>
  Effect.flatMap(CurrentAttempt, (tx) => Effect.flatMap(validateListOptions(input), (options) => readServerPage(tx, options)))

const readServerPage = Effect.fnUntraced(function*(
  tx: Attempt,
  options: ValidatedListOptions
): Effect.fn.Return<ScanPage<ServerRow>, InvalidOption | NameNotFound> {
  const { prefix = [], server, stuck } = options
  if (server !== undefined) yield* requireDefinition(tx, server)
  const keyPrefix = serversPrefix(tx.prefix)
  const range = server === undefined
    ? Ranges.descendants(keyPrefix)
    : Ranges.nestedSubtree(prefix, Tuple.pack([server], keyPrefix))
  let position: Uint8Array | undefined = yield* Pagination.decodeCursor(range, keyPrefix, options.cursor)
  const items: Array<ServerRow> = []
  let scanned = 0
  let bytes = 0
  const deadline = (yield* Clock.currentTimeMillis) + MAX_SCAN_MILLIS
  while (position !== undefined && items.length < options.limit && scanned < options.scanLimit && bytes < MAX_PAGE_BYTES) {
    if ((yield* Clock.currentTimeMillis) > deadline) break
    const limit = Math.min(READ_CONCURRENCY, options.limit - items.length, options.scanLimit - scanned)
    const batch: AddressBatch = yield* scanAddresses(tx, { begin: position, end: range.end }, prefix, limit)
    const summaries = yield* Effect.forEach(batch.addresses, (address) => readServerSummary(tx, address, options.olderThanMillis), {
      concurrency: READ_CONCURRENCY
    })
    for (const summary of summaries) {
      bytes += summary.bytes
      if (!stuck || summary.row.stuck.length > 0) items.push(summary.row)
    }
    scanned += batch.scanned
    position = batch.next
  }
  return { items, scanned, cursor: position === undefined ? undefined : Pagination.encodeCursor(position, keyPrefix) }
})

/** A page as a walk needs it. */
export const serverPageReader =
  (input?: ServerListOptions): PageReader<ServerRow, InvalidOption | NameNotFound> => (limit, cursor, scanLimit) =>
    listServers({
      ...input,
      limit: capLimit(input?.limit, limit),
      scanLimit: capLimit(input?.scanLimit, scanLimit),
      cursor: cursor ?? input?.cursor
    })

/** All servers that are meant, page by page. */
export const listAllServers = (input?: ServerListOptions) => streamPages(DEFAULT_PAGE_SIZE, serverPageReader(input))
