/**
 * Lets a host that cannot run a server, because of the version of its code, ask other hosts to run it.
 *
 * During a rolling deployment, a new process may send a new kind of message to a server that is placed on an old
 * host, its _preferred_ host. That host cannot decode the message, so it _declines_ the server's turn (its next batch).
 * The message would block the queue, although a new host could handle it. The old host therefore _delegates_ the
 * server. Hosts tell versions apart by a checksum of their schemas.
 *
 * Owner: one delegator per host. Its writes run in the scope of the tenant layer, and one that fails is dropped.
 *
 * 1. The preferred host stays responsible for the server. It is notified of all work, retries with backoff, and
 *    delegates after each turn that it had to decline. A lost request therefore only causes a delay.
 * 2. A request is written to the log from which hosts learn of work. It has a route: the hosts to try, in order. A host
 *    that declines too passes the rest of the route on, so no request returns to a host.
 * 3. A route starts with one host of each other checksum. Equal checksums do not prove equal code, so the remaining
 *    hosts can follow. They rarely help, so they follow only after a change of the hosts, and at doubling intervals for
 *    one message. They never follow for a state of a newer schema version, which the checksum covers.
 * 4. The host that accepts runs the server until the queue is empty, the server is locked, or the delegation expires.
 */
import type * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import { StateError } from "../../../StateCodec.ts"
import { Coalescer } from "../../base/background/coalescer.ts"
import { isInstanceOf } from "../../base/diagnostics/safeInspection.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { hashString } from "../../base/encoding/hashString.ts"
import { describeSchema, descriptionChecksum } from "../../base/encoding/schemaDescription.ts"
import { WALL_CLOCK_POLL_MILLIS } from "../../base/time/clock.ts"
import { formatId } from "../../queue/ids.ts"
import { type DelegationRequest, requestDelegations } from "../../queue/notificationLog.ts"
import { getIndexKeys, hash } from "../../queue/readyIndex.ts"
import { runTransaction } from "../../store/transaction/retries/retryLoop.ts"
import type { BatchResult } from "../core/consumer/consumerState.ts"
import { findBlockage, isNewerEvent } from "../core/handlers/backpressure.ts"
import type { Behaviour } from "../definition/model/model.ts"
import { getServerMetrics, record } from "../definition/telemetry/metrics.ts"
import type { Activation, HostConfig, ResidentServer } from "./activation.ts"
import type { Membership, PeerHost } from "./membership.ts"

/** Maximum number of hosts that one request visits. */
const MAX_ROUTE_LENGTH = 32

/** Twice the longest backoff, so that a preferred host that still declines a server renews its delegation in time. */
const DELEGATION_MILLIS = 2 * WALL_CLOCK_POLL_MILLIS

/** Limits the size of the requests that one transaction writes, because they form a single log entry. */
const MAX_ENTRY_BYTES = 30_000

/** Returns a checksum of the code that decides which tuids, states and messages a host can decode. */
const checksumOf = ({ definition, handlers }: Behaviour): number => {
  const { messages, previousVersions, state, tuid } = definition
  const tags = [...handlers.keys()].sort()
  const schemas = [state, ...tuid ? [tuid] : [], ...tags.map((tag) => messages.get(tag)?.payload)]
  const checksums = schemas.map((schema) => schema && descriptionChecksum(describeSchema(schema)))
  return hashString(JSON.stringify([tags, checksums, previousVersions.map(({ step }) => String(step))]))
}

/** Whether a request goes only to one host of each other checksum, or afterwards to all remaining hosts too. */
type Reach = "otherVersions" | "allHosts"

/** Returns the hosts to ask, in order. The tuid's hash spreads the servers over the hosts. */
const planRoute = (
  tuidHash: number,
  ownChecksum: number,
  peers: ReadonlyArray<PeerHost>,
  reach: Reach
): ReadonlyArray<string> => {
  const scored = peers.filter((peer) => peer.isLive).map((peer) => ({
    peer,
    score: hash(Bytes.fromLatin1(peer.id), tuidHash)
  }))
  const checksums = new Set<unknown>([ownChecksum])
  const otherVersions: Array<string> = []
  const rest: Array<string> = []
  for (const { peer: { checksum, id } } of scored.sort((a, b) => a.score - b.score)) {
    if (!checksums.has(checksum)) otherVersions.push(id)
    else if (reach === "allHosts") rest.push(id)
    checksums.add(checksum)
  }
  return [...otherVersions, ...rest].slice(0, MAX_ROUTE_LENGTH)
}

const headItemId = ({ consumer: { items }, server }: ResidentServer): string | undefined =>
  items[0] && formatId(server.keys.items, items[0])

/** Returns whether a turn crashed on a message that stayed undecodable, on a newer event, or on the newer state of a `callTx` callee. */
export const needsOtherVersion = (resident: ResidentServer, cause: Cause.Cause<unknown>): boolean => {
  const { undecodableWait } = resident.consumer
  const error = findBlockage(cause)?.error
  if (isNewerEvent(error) || (isInstanceOf(error, StateError) && error.reason === "NewerVersion")) return true
  return undecodableWait !== undefined && undecodableWait.itemId === headItemId(resident)
}

export class Delegator {
  readonly checksum: number
  readonly #config: HostConfig
  readonly #membership: Membership
  readonly #now: () => number
  /** The unwritten request of each server. */
  readonly #requests: Coalescer<DelegationRequest>

  constructor(config: HostConfig, membership: Membership, now: () => number) {
    this.checksum = checksumOf(config.behaviour)
    this.#config = config
    this.#membership = membership
    this.#now = now
    const { behaviour: { definition: { name } }, context, tenant } = config
    const keys = getIndexKeys(tenant.prefix, name)
    this.#requests = new Coalescer({
      component: "hosts",
      name: `${name}: delegating servers`,
      context,
      scope: tenant.scope,
      isDelayed: true,
      batchSize: MAX_ENTRY_BYTES,
      sizeOf: ({ packedTuid, route }) => packedTuid.length + route.join().length,
      keyOf: ({ packedTuid }) => Bytes.toLatin1(packedTuid),
      run: (batch) => runTransaction(tenant, (tx) => Effect.sync(() => requestDelegations(tx, keys, batch)))
    })
  }

  /**
   * Whether another host has a different checksum. A new host can write a state before this host is notified that it
   * has joined, so a negative result is verified.
   */
  get hasOtherVersions(): Effect.Effect<boolean> {
    const knowsOtherVersion = () => this.#peers().some(({ checksum }) => checksum !== this.checksum)
    return knowsOtherVersion() ? Effect.succeed(true) : Effect.map(this.#membership.refresh, knowsOtherVersion)
  }

  /**
   * Records a turn that needs another version of the application, and asks the next hosts. Returns whether none is left
   * to ask. `activation` is this host's record of the server, and `resident` has its latest batch.
   */
  decline(activation: Activation, resident: ResidentServer, { isNewerState = false } = {}): boolean {
    const { declined, delegation } = activation
    const itemId = headItemId(resident)
    const repeats = declined !== undefined && declined.itemId === itemId ? declined.repeats + 1 : 0
    activation.declined = { itemId, repeats, isNewerState }
    if (delegation !== undefined) return !this.#send(activation, delegation.route)
    // `repeats` counts the earlier turns that declined this message. All hosts are asked at 0, 1, 2, 4 and so on (3).
    const asksAll = repeats === 0 || Number.isInteger(Math.log2(repeats))
    const isSent = this.delegate(activation, asksAll ? "allHosts" : "otherVersions")
    // A host that has just started does not know yet which of its peers are live.
    return !isSent && this.#peers().every(({ isLive }) => isLive)
  }

  /** Starts a request. Returns false if its route is empty. */
  delegate(activation: Activation, reach: Reach): boolean {
    // The checksum covers the state's versions, so no host with the same one can read a newer state.
    const usefulReach = activation.declined?.isNewerState === true ? "otherVersions" : reach
    return this.#send(activation, planRoute(activation.hash, this.checksum, this.#peers(), usefulReach))
  }

  /** Makes this host the delegate of a server. */
  accept(activation: Activation, route: ReadonlyArray<string>): void {
    activation.delegation = { route, expiryMillis: this.#now() + DELEGATION_MILLIS }
  }

  /** Records the end of a turn, which has no `batch` if it failed. Returns whether that ends a delegation. */
  endTurn(activation: Activation, resident: ResidentServer, batch: BatchResult | undefined): boolean {
    if (batch?._tag === "Idle" && batch.undecodable !== undefined) this.decline(activation, resident)
    else if (batch !== undefined) activation.declined = undefined
    const { declined, delegation, wasNotified } = activation
    // If more work was announced during the turn, the delegation continues.
    if (delegation === undefined || wasNotified) return false
    const endsDelegation = batch?._tag === "Processed"
      ? batch.isDrained || this.#now() >= delegation.expiryMillis
      : declined !== undefined || batch?._tag === "Empty" || batch?._tag === "Idle"
    if (endsDelegation) activation.delegation = undefined
    return endsDelegation
  }

  #peers(): ReadonlyArray<PeerHost> {
    return this.#membership.peerHosts(this.#config.behaviour.definition.name)
  }

  #send({ id }: Activation, route: ReadonlyArray<string>): boolean {
    if (route.length === 0) return false
    const { behaviour, context } = this.#config
    const metrics = getServerMetrics(behaviour.definition.name)
    record({ context, metrics }, metrics.delegations, 1)
    this.#requests.add({ packedTuid: Bytes.fromLatin1(id), route })
    return true
  }
}
