/**
 * Keeps a slow transaction from losing every conflict (decision 49). Suppose that it reads a server and needs 100 ms to
 * commit, while the server's busy host in another process commits every 10 ms. No attempt would ever succeed.
 *
 * Such a _starving_ transaction therefore writes a request, such as "wait 200 ms", to the `backoff` key of each server
 * (`object`) that it uses. Writers in other processes find the request, and _back off_: they wait for that long.
 *
 * Owner: a transaction that writes to a contended server has one `Requester` (`reservation.ts`). For each server,
 * the tenant layer remembers until when it must let another process write first.
 *
 * 1. If several transactions starve, the one that has waited longest goes first. So each takes a `ticket`: the store's
 *    version when it first looks for a request, once it has its turn in its own process. A transaction with an older
 *    ticket than a request's ignores that request, and replaces it if it starves. All others back off.
 * 2. Every writer of a server reads the backoff key with a conflict, so a request also stops the attempts in flight.
 * 3. A process backs off only once for each request, however many of its transactions find it. The wait begins when the
 *    first one does. A process does not back off for its own request.
 * 4. Once a process has waited out a request, its next commit to that server clears the request. The requester writes
 *    no new request while its last one is still stored.
 * 5. A request is first written with a read conflict, so that it replaces no older one unseen. After a failure it is
 *    written without one, because the requests of a slow process would otherwise always lose to those of faster ones.
 */
import type * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import * as Bytes from "../../../base/encoding/bytes.ts"
import * as Counters from "../../../base/encoding/counters.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { isManualClock } from "../../../base/scheduling/scheduler.ts"
import { monotonicMillis } from "../../../base/time/clock.ts"
import type { Attempt, ContendedObject, Keyspace, ObjectUse } from "../attempt/attempt.ts"

/** Below the default timeout of five seconds, so that the calls that wait during a backoff can still succeed. */
const MAX_BACKOFF_MILLIS = 3_000

const NUMBER_BYTES = 8

export interface BackoffRequest {
  /** The version of the store at which the requester began to wait. Unlike a time, it is comparable between processes. */
  readonly ticket: bigint
  readonly millis: number
  /** Begins with the prefix of the requester's tenant layer, and is different for each request. */
  readonly id: string
}

export const encode = ({ id, millis, ticket }: BackoffRequest): Uint8Array =>
  Bytes.concatAll([Counters.encode(ticket), Counters.encode(millis), Bytes.fromLatin1(id)])

export const decode = (bytes: Uint8Array | undefined): BackoffRequest | undefined => {
  if (bytes === undefined || bytes.length <= 2 * NUMBER_BYTES) return undefined
  return {
    ticket: Counters.decodeBigInt(bytes.subarray(0, NUMBER_BYTES)),
    millis: Math.min(MAX_BACKOFF_MILLIS, Counters.decode(bytes.subarray(NUMBER_BYTES, 2 * NUMBER_BYTES))),
    id: Bytes.toLatin1(bytes.subarray(2 * NUMBER_BYTES))
  }
}

/** The requests that an attempt has found, by the id of their object, or `undefined` if there are none. */
export type FoundRequests = ReadonlyMap<string, BackoffRequest> | undefined

const NONE: Effect.Effect<FoundRequests> = Effect.undefined

/** Reads the backoff keys of the objects that an attempt writes. Its body should prefetch them, to save a round trip. */
export const readRequests = (tx: Attempt): Effect.Effect<FoundRequests> => {
  if (tx.contendedObjects === undefined || !tx.hasWrites || tx.failure !== undefined) return NONE
  let found: Map<string, BackoffRequest> | undefined
  const reads: Array<Effect.Effect<FoundRequests>> = []
  for (const [id, { isWritten, object }] of tx.contendedObjects) {
    if (!isWritten || object.backoff === undefined) continue
    reads.push(Effect.mapEager(tx.get(object.backoff), (value) => {
      const request = decode(value)
      if (request !== undefined) found = (found ?? new Map()).set(id, request)
      return found
    }))
  }
  if (reads.length === 0) return NONE
  return reads.length === 1 ? reads[0]! : Effect.mapEager(allReads(reads), () => found)
}

/** Runs one attempt of a separate transaction. Returns `undefined` if it fails. */
export type RunSeparately = <A>(body: (tx: Attempt) => Effect.Effect<A>) => Effect.Effect<A | undefined>

/** The latest request for an object that a process has found, and the time at which its backoff ends there. */
export interface Backoff {
  readonly id: string
  readonly endMillis: number
}

/** A server that the transaction uses. `list` is the line of its writers in this process, which share one backoff. */
type ServerUse = ObjectUse & { readonly list: { backoff: Backoff | undefined } }

type UseWithKey = ServerUse & { readonly object: Required<ContendedObject> }

const hasBackoffKey = (use: ServerUse): use is UseWithKey => use.object.backoff !== undefined

/** The prefix of the ids of a tenant layer's requests. It is the id of the attempt that wrote its first request. */
const getOwnIds = memoize((_services: Keyspace["services"]): { prefix?: string } => ({}))

const isOwn = ({ keyspace }: Attempt, { id }: BackoffRequest): boolean => {
  const { prefix } = getOwnIds(keyspace.services)
  return prefix !== undefined && id.startsWith(prefix)
}

/** Obeys the requests of other processes for one transaction, and writes that transaction's own request. */
export class Requester {
  readonly #clock: Clock.Clock
  #ticket: bigint | undefined
  #hasRequested = false

  constructor(clock: Clock.Clock) {
    this.#clock = clock
  }

  /** Gives up this transaction's seniority (1), so that all transactions that wait now go first. */
  dropTicket(): void {
    this.#ticket = undefined
  }

  /**
   * Returns whether an attempt may commit, which it may not if it must back off. It also clears this process's own
   * requests, and those whose backoffs have ended.
   */
  admit(tx: Attempt, servers: ReadonlyMap<string, ServerUse>, requests: FoundRequests): boolean {
    if (requests === undefined && !this.#hasRequested) return true
    let mayCommit = true
    for (const [id, { isWritten, list, object }] of servers) {
      if (object.backoff === undefined) continue
      const request = requests?.get(id)
      if (request === undefined) {
        // An attempt does not read the backoff key of an object that it only reads.
        if (!isWritten && this.#hasRequested) tx.clear(object.backoff)
      } else if (isOwn(tx, request) || this.#hasEnded(request, list.backoff)) tx.clear(object.backoff)
      else mayCommit &&= this.#hasOlderTicketThan(request)
    }
    return mayCommit
  }

  /**
   * Waits for the requests of older transactions, and then makes at most one of its own. `starvedAttemptMillis` returns
   * the duration of an attempt if the transaction starves, and otherwise 0. `onWait` is told the length of each wait.
   */
  backOff(
    runSeparately: RunSeparately,
    servers: ReadonlyArray<ServerUse>,
    starvedAttemptMillis: () => number,
    onWait: (millis: number) => void
  ): Effect.Effect<void> {
    const withKeys = servers.filter(hasBackoffKey)
    if (withKeys.length === 0) return Effect.void
    return Effect.gen({ self: this }, function*() {
      const check = (isBlind: boolean) =>
        runSeparately((tx) => this.#findOrRequest(tx, withKeys, starvedAttemptMillis(), isBlind))
      while (true) {
        const wait = (yield* check(false)) ?? (yield* check(true))
        if (wait === undefined || wait.millis === 0) return
        onWait(wait.millis)
        yield* Effect.sleep(wait.millis)
        if (wait.isOwn) return
      }
    })
  }

  /**
   * Reads the backoff keys, and writes a request if the transaction starves and need not wait for another. `isBlind`
   * reads without a conflict (invariant 5). Returns how long to wait. `isOwn` says that it has written a request.
   */
  #findOrRequest(tx: Attempt, servers: ReadonlyArray<UseWithKey>, starvedAttemptMillis: number, isBlind: boolean) {
    return Effect.gen({ self: this }, function*() {
      const values = yield* allReads(
        servers.map(({ object }) => tx.get(object.backoff, isBlind ? "snapshot" : undefined))
      )
      // The reads have brought the version. Before them, it would cost PostgreSQL a query of its own.
      const version = yield* tx.readVersion
      const ticket = this.#ticket ??= version
      const nowMillis = monotonicMillis(this.#clock)
      // The servers that have no request, or one that this transaction may replace.
      const requestable: Array<UseWithKey> = []
      let millis = 0
      for (const [index, server] of servers.entries()) {
        const found = decode(values[index])
        if (found === undefined) requestable.push(server)
        if (found === undefined || isOwn(tx, found)) continue
        if (server.list.backoff?.id !== found.id) {
          server.list.backoff = { id: found.id, endMillis: nowMillis + found.millis }
        }
        if (this.#hasOlderTicketThan(found)) requestable.push(server)
        else millis = Math.max(millis, server.list.backoff.endMillis - nowMillis)
      }
      if (millis > 0 || requestable.length === 0 || starvedAttemptMillis === 0) return { millis, isOwn: false }
      const attemptId = Bytes.toLatin1(tx.attemptId)
      const id = (getOwnIds(tx.keyspace.services).prefix ??= attemptId) + attemptId
      const request = { id, ticket, millis: Math.min(MAX_BACKOFF_MILLIS, 2 * Math.ceil(starvedAttemptMillis)) }
      this.#hasRequested = true
      for (const { object } of requestable) tx.set(object.backoff, encode(request))
      // A process that read the key just before this commit makes one more attempt, which must end before this one begins.
      return { millis: request.millis / 8, isOwn: true }
    })
  }

  /**
   * Whether this process has waited out a request. Always true under a test's manual clock, which would never end it.
   */
  #hasEnded({ id }: BackoffRequest, backoff: Backoff | undefined): boolean {
    return isManualClock(this.#clock) || backoff?.id === id && backoff.endMillis <= monotonicMillis(this.#clock)
  }

  #hasOlderTicketThan({ ticket }: BackoffRequest): boolean {
    return this.#ticket !== undefined && this.#ticket < ticket
  }
}
