/**
 * Tracks the live hosts of a tenant, so that they can divide the servers among themselves and take over those of a host
 * that has crashed. Correctness does not depend on the result: if hosts disagree, their transactions conflict, and all
 * guarantees still hold.
 *
 * For example, host A freezes. B sees A's heartbeat stand still, deletes A's row and takes its servers. When A wakes,
 * it finds its row missing and writes it again. Otherwise both would keep running those servers, and keep conflicting.
 *
 * The members are tenant layers, called _layers_ below. Each is one process's connection to the tenant, and has at most
 * one host per definition. A process's layers on one backend share a heartbeat: a stored number that keeps changing.
 *
 * Owner: one instance per tenant layer. Its fiber runs in the layer's scope while the layer has hosts.
 *
 * 1. A layer with hosts has one row, with the id of its heartbeat, the names and checksums of its definitions, and its
 *    timeout. Every transaction that writes or deletes a row also changes the key `MembershipVersion`, which every
 *    layer watches. Nothing here is periodic.
 * 2. A row counts only while its heartbeat is seen to change (`store/processes/backendHeartbeat.ts`). Once that has been silent
 *    for the timeout in the row, this layer ignores the row, and deletes it for the layers that watch other heartbeats.
 * 3. A layer that finds its own row missing writes it again, so a process that was frozen rejoins. Until then,
 *    the process registry shows it as failed.
 * 4. If a layer that stops hosting cannot write that to the store, its heartbeat takes a new id. The row then expires,
 *    and other hosts take its servers.
 * 5. A short-lived host ends before it has watched any heartbeat for a whole timeout. A layer's first transaction
 *    therefore deletes the rows of processes whose records in the process registry have expired by the wall clock.
 *    Later transactions do not, so hosts whose clocks disagree cannot keep deleting each other's rows.
 * 6. While a layer's clock is wrong, its row lists no definition, so that other hosts take its servers.
 */
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import * as Result from "effect/Result"
import * as Semaphore from "effect/Semaphore"
import type { BackendError } from "../../../BackendError.ts"
import { equalsBytes } from "../../../Tuple.ts"
import { backgroundLoop } from "../../base/background/backgroundLoop.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { packValue, unpackValue } from "../../base/encoding/codec.ts"
import { singleKeyRange } from "../../base/encoding/singleKey.ts"
import { memoizeAcrossCopies } from "../../base/platform/acrossCopies.ts"
import { runForkClean } from "../../base/platform/asyncContext.ts"
import { isBytes } from "../../base/platform/realms.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { type BackendHeartbeat, type HeartbeatUser, readSequence } from "../../store/processes/backendHeartbeat.ts"
import { isGone } from "../../store/processes/processRecord.ts"
import { failedKey } from "../../store/roles/registry.ts"
import * as Key from "../../store/table/key.ts"
import { INSTANCE_ID_BYTES } from "../../store/table/limits.ts"
import * as Table from "../../store/table/table.ts"
import * as Value from "../../store/table/value.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../store/transaction/attempt/service.ts"
import { transact } from "../../store/transaction/retries/retryLoop.ts"
import { type WatchLoop, withWatchLoop } from "../../store/watches/watchLoop.ts"
import { MIN_HEARTBEAT_TIMEOUT_MILLIS } from "../definition/options/optionRules.ts"

/** Maximum number of rows to read. This also limits the number of processes that can host one tenant. */
const MAX_ROWS = 10_000

interface Row {
  readonly heartbeat: string
  readonly timeoutMillis: number
  readonly names: ReadonlyArray<string>
  /** A checksum of the schemas of each definition in `names`, to tell versions apart (`delegator.ts`). */
  readonly checksums: ReadonlyArray<unknown>
}

/** A host of this layer. */
interface OwnHost {
  readonly timeoutMillis: number
  readonly checksum: number
  readonly onChange: () => void
}

/** Another host of a definition. It may have crashed long ago unless it is live. */
export interface PeerHost {
  readonly id: string
  readonly isLive: boolean
  readonly checksum: unknown
}

const isInstanceId = (id: unknown): id is Uint8Array => isBytes(id) && id.length === INSTANCE_ID_BYTES

const decodeRow = (bytes: Uint8Array): Row | undefined => {
  const data = Result.getOrUndefined(unpackValue(bytes))
  if (!Array.isArray(data)) return undefined
  const [heartbeat, names, timeoutMillis, checksums] = data
  const isTimeout = Number.isFinite(timeoutMillis) && timeoutMillis >= MIN_HEARTBEAT_TIMEOUT_MILLIS
  return isInstanceId(heartbeat) && Array.isArray(names) && isTimeout
    ? {
      heartbeat: Bytes.toLatin1(heartbeat),
      timeoutMillis,
      names: names.filter((name) => typeof name === "string"),
      checksums: [checksums].flat()
    }
    : undefined
}

const encodeRow = (row: Row): Uint8Array =>
  packValue([Bytes.fromLatin1(row.heartbeat), row.names, row.timeoutMillis, row.checksums])

export const Members = Table.make(Table.Library, "h", {
  key: [Key.kind<Uint8Array>(isInstanceId)("process")],
  value: Value.custom(encodeRow, decodeRow),
  about: "A process that runs hosts: the id of its heartbeat, and the definitions that it hosts."
})

export const MembershipVersion = Table.make(Table.Library, "m", {
  key: [],
  value: Value.bytes,
  about: "The membership version, which changes when a host joins or leaves."
})

/** One tenant layer's view of the tenant's live hosts. */
export class Membership implements HeartbeatUser {
  readonly #tenant: TenantRuntime
  readonly #heartbeat: BackendHeartbeat
  readonly #selfId: string
  readonly #members: Table.Rows<readonly [Uint8Array], Row>
  readonly #versionKey: Uint8Array
  /** This layer's hosts by definition name. */
  readonly #hosts = new Map<string, OwnHost>()
  /** Serializes the transactions, each of which derives its view from the previous one. */
  readonly #lock = Semaphore.makeUnsafe(1)
  /** The rows of the other layers by id, in key order. `undefined` until this layer has joined. */
  #peers: ReadonlyMap<string, Row> | undefined
  /** The ids of the layers that were live when the hosts were last told. */
  #live = new Set<string>()
  #loop: WatchLoop | undefined
  #fiber: Fiber.Fiber<unknown> | undefined

  private constructor(tenant: TenantRuntime) {
    this.#tenant = tenant
    this.#heartbeat = tenant.processRecord.heartbeat
    this.#selfId = Bytes.toLatin1(tenant.instance)
    this.#members = Members.in(tenant.prefix, [])
    this.#versionKey = MembershipVersion.in(tenant.prefix, []).prefix
  }

  /** Returns the tenant layer's membership, creating it on first use. */
  static readonly of = memoizeAcrossCopies("Membership", (tenant: TenantRuntime): Membership => new Membership(tenant))

  /**
   * Registers this layer as a host of a definition. `onChange` is called when the definition's live hosts change, when
   * any row stops listing the definition, and when this layer joins or rejoins.
   */
  join(name: string, host: OwnHost): Effect.Effect<void> {
    return Effect.gen({ self: this }, function*() {
      this.#hosts.set(name, host)
      const { context } = this.#tenant
      this.#heartbeat.attach(this, context)
      // If this transaction fails, the loop retries it.
      yield* this.refresh
      const run = withWatchLoop(this.#tenant, (loop) => {
        this.#loop = loop
        return backgroundLoop(
          { component: "hosts", name: "the host membership", workClass: "delivery" },
          loop.iterate(this.#update(loop))
        )
      })
      if (this.#fiber !== undefined) return this.#loop?.wake()
      this.#fiber = Fiber.runIn(runForkClean(context)(Effect.andThen(Effect.yieldNow, run)), this.#tenant.scope)
    })
  }

  /** Deregisters this layer as a host of a definition. Deletes the row if no definitions remain. */
  leave(name: string): Effect.Effect<void> {
    return Effect.suspend(() => {
      this.#hosts.delete(name)
      const fiber = this.#hosts.size === 0 ? this.#fiber : undefined
      if (fiber !== undefined) this.#fiber = undefined
      const write = Effect.andThen(fiber === undefined ? Effect.void : Fiber.interrupt(fiber), this.#update())
      const detach = Effect.suspend(() => this.#hosts.size === 0 ? this.#heartbeat.detach(this) : Effect.void)
      return Effect.ensuring(this.#heartbeat.withdraw(write), detach)
    })
  }

  /** Reads the rows now. Unless that fails, `peerHosts` then includes every host that has joined before. */
  get refresh(): Effect.Effect<void> {
    return Effect.suspend(() => Effect.ignore(this.#update()))
  }

  /** Writes this layer's row again if it has changed. */
  requestUpdate(): void {
    this.#loop?.wake()
  }

  /** Returns the sorted ids of a definition's live hosts, which include this layer's id. */
  liveHosts(name: string): { readonly selfId: string; readonly hostIds: ReadonlyArray<string> } {
    const peerIds = this.peerHosts(name).flatMap(({ id, isLive }) => isLive ? id : [])
    return { selfId: this.#selfId, hostIds: [this.#selfId, ...peerIds].sort() }
  }

  peerHosts(name: string): ReadonlyArray<PeerHost> {
    return [...this.#peers ?? []].flatMap(([id, { checksums, names }]) =>
      names.includes(name) ? { id, isLive: this.#live.has(id), checksum: checksums[names.indexOf(name)] } : []
    )
  }

  // --- HeartbeatUser: called by the shared heartbeat ---

  /** The heartbeat has a new id, which this layer's row must name. */
  onNewId(): void {
    this.#loop?.wake()
  }

  /** Another layer's heartbeat may have started or stopped. An expired row wakes the loop, which deletes it. */
  onPeersRead(): void {
    if (this.#peers === undefined) return
    this.#setPeers(this.#peers, { hasJoined: false })
    if ([...this.#peers?.values() ?? []].some((row) => this.#isExpired(row))) this.#loop?.wake()
  }

  /**
   * Returns all layers' heartbeats in circular order of id, from this layer on. The shared heartbeat watches the next
   * one in this ring, so that not every process has to watch every other.
   */
  ring(): ReadonlyArray<Pick<Row, "heartbeat" | "timeoutMillis">> {
    if (this.#hosts.size === 0) return []
    const peers = [...this.#peers ?? []]
    const others = [...peers.filter(([id]) => id > this.#selfId), ...peers.filter(([id]) => id < this.#selfId)]
    return [{ heartbeat: this.#heartbeat.id, timeoutMillis: this.#timeoutMillis }, ...others.map(([, row]) => row)]
  }

  // --- internal ---

  /** The timeout that this layer publishes. Its hosts share one event loop, so the longest of theirs applies. */
  get #timeoutMillis(): number {
    return Math.max(...Array.from(this.#hosts.values(), (host) => host.timeoutMillis))
  }

  #isExpired({ heartbeat, timeoutMillis }: Row): boolean {
    return this.#heartbeat.silenceOf(heartbeat) >= timeoutMillis
  }

  /** Brings this layer's row and its view up to date in one transaction. If `loop` is given, it then waits for a change. */
  #update(loop?: WatchLoop): Effect.Effect<void, BackendError> {
    const body = withAttempt((tx) => {
      loop?.watch(tx, this.#versionKey)
      return this.#hosts.size === 0 ? Effect.sync(() => this.#deleteRow(tx)) : this.#reconcile(tx)
    })
    // The transaction is idempotent, so it needs no commit marker to tell whether an unanswered commit was applied.
    const run = transact({ ...this.#tenant, commitMarkers: undefined }, body, { isPoll: true })
    return this.#lock.withPermit(Effect.map(run, (result) => {
      if (result === undefined) {
        this.#peers = undefined
        return
      }
      const { hasJoined, hasWritten, own, peers, sequences } = result
      for (const [id, { heartbeat, timeoutMillis }] of [[this.#selfId, own] as const, ...peers]) {
        const hasJustRegistered = !hasJoined && this.#peers !== undefined &&
          this.#peers.get(id)?.heartbeat !== heartbeat
        this.#heartbeat.observe(heartbeat, timeoutMillis, hasJustRegistered, sequences.get(heartbeat))
      }
      this.#setPeers(peers, { hasJoined })
      // This layer's write of the version can overwrite a concurrent one, which its watch then misses.
      if (hasWritten) loop?.wake()
    }))
  }

  /** Deletes this layer's row. The last layer also deletes the version. */
  #deleteRow(tx: Attempt): undefined {
    this.#members.clear(tx, [this.#tenant.instance])
    if (this.#peers?.size === 0) tx.clear(this.#versionKey)
    else tx.set(this.#versionKey, tx.attemptId)
  }

  /** Reads the rows, deletes the expired ones and writes this layer's row if it differs. */
  #reconcile(tx: Attempt) {
    const { instance } = this.#tenant
    // Hosts can join and leave during the reads. Each then runs its own transaction.
    const hosts = this.#tenant.gate.isClockWrong ? [] : [...this.#hosts]
    const own: Row = {
      heartbeat: this.#heartbeat.id,
      names: hosts.map(([name]) => name),
      timeoutMillis: this.#timeoutMillis,
      checksums: hosts.map(([, host]) => host.checksum)
    }
    return Effect.gen({ self: this }, function*() {
      const peers = new Map<string, Row>()
      let stored: Row | undefined
      const rows = yield* this.#members.range(tx, { limit: MAX_ROWS, snapshot: true })
      // The read conflict keeps a late commit from restoring the row of a layer that has left.
      tx.addReadConflict(singleKeyRange(this.#members.pack([instance])))
      const intact = rows.filter(Table.isIntact)
      // A short-lived host sees no row expire, so a layer's first transaction looks for processes that are gone.
      const areGone = yield* allReads(this.#peers === undefined ? intact.map(({ key }) => isGone(tx, key[0])) : [])
      for (const [index, { key: [other], rawKey, value: row }] of intact.entries()) {
        const id = Bytes.toLatin1(other)
        // Only a row that this layer has seen before can expire. A new one proves that its process has just written.
        const hasFailed = this.#peers?.get(id)?.heartbeat === row.heartbeat && this.#isExpired(row)
        if (id === this.#selfId) stored = row
        else if (areGone[index] || hasFailed) {
          tx.addReadConflict(singleKeyRange(rawKey))
          tx.clear(rawKey)
          if (!areGone[index]) tx.set(failedKey(tx.prefix, other), new Uint8Array(0))
        } else peers.set(id, row)
      }
      if (stored === undefined) tx.clear(failedKey(tx.prefix, instance))
      if (stored === undefined || !equalsBytes(encodeRow(stored), encodeRow(own))) {
        this.#members.set(tx, [instance], own)
      }
      if (tx.hasWrites) tx.set(this.#versionKey, tx.attemptId)
      const unknown = Array.from(peers.values(), (row) => row.heartbeat).filter((id) => !this.#heartbeat.knows(id))
      const sequences = new Map(
        yield* allReads(unknown.map((id) => Effect.map(readSequence(tx, id), (n) => [id, n] as const)))
      )
      return { own, peers, sequences, hasJoined: stored === undefined, hasWritten: tx.hasWrites }
    })
  }

  #setPeers(peers: ReadonlyMap<string, Row>, { hasJoined }: { readonly hasJoined: boolean }): void {
    const before = this.#peers
    const wereLive = this.#live
    this.#peers = peers
    this.#live = new Set()
    const changedNames = new Set<string>()
    for (const [id, row] of peers) {
      const isLive = this.#heartbeat.isLive(row.heartbeat) && !this.#isExpired(row)
      if (isLive) this.#live.add(id)
      const hasLivenessChanged = isLive !== wereLive.has(id)
      for (const name of row.names) {
        const isNewHost = isLive && !before?.get(id)?.names.includes(name)
        if (hasLivenessChanged || isNewHost) changedNames.add(name)
      }
    }
    for (const [id, { names }] of before ?? []) {
      for (const name of names) if (peers.get(id)?.names.includes(name) !== true) changedNames.add(name)
    }
    for (const [name, { onChange }] of this.#hosts) if (hasJoined || changedNames.has(name)) onChange()
  }
}
