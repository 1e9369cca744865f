/**
 * Reads the process registry (`store/roles/registry.ts`), and decides which processes are alive. Tools use it to
 * explain work that does not advance: no live process has a worker for a job type (`lacks`), or a lock belongs to a
 * process that has died (`findOwner`).
 *
 * A *role* is a tuple that says what a process runs, such as `["worker", "mail"]` or `["host", "Cart"]`. A *layer* is a
 * `Tenant.layer`, which the registry lists as one process.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../../Tuple.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { registryPrefix } from "../../../store/keys/layout.ts"
import type { ProcessRecord } from "../../../store/keys/processTables.ts"
import { LIVENESS_MILLIS, RENEWAL_MILLIS, ROLE_EXPIRY_MILLIS } from "../../../store/processes/backendHeartbeat.ts"
import { readRegistered } from "../../../store/processes/processRecord.ts"
import type { Role } from "../../../store/roles/registry.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { printElement } from "../display/tupleSyntax.ts"

/**
 * Identifies a process. Each `Tenant.layer` that runs servers, workers or projections counts as one process.
 *
 * @stability unstable
 */
export interface ProcessRef {
  /** Unique among all processes of the store, in hexadecimal. */
  readonly id: string
  /** The host name and the pid, such as `web-1:4711`. */
  readonly name: string
  readonly hostname: string
  readonly pid: number
  /**
   * `false` once the process has sent no heartbeat for 150 seconds, or other hosts have taken over its servers. A process
   * that shuts down cleanly is removed at once.
   */
  readonly isAlive: boolean
  /** Present while a process still counts as alive, but has sent no heartbeat for 75 seconds. It may have crashed or frozen. */
  readonly isLate?: true
}

export interface RegisteredProcess {
  readonly ref: ProcessRef
  readonly entry: ProcessRecord
  /** The roles by their formatted text. */
  readonly roles: ReadonlyMap<string, Tuple.Tuple>
}

/** Length of the id of a backend instance, with which the ids of its layers, transactions and tokens begin. */
const BACKEND_ID_BYTES = 16

/** The age at which a heartbeat is late. It allows for a slow commit and for clock skew. */
const LATE_MILLIS = RENEWAL_MILLIS + 15_000

/** The entry that a peer adds to the roles of a process that it takes for dead. */
const FAILED = printElement(["failed"])

export class Registry {
  readonly processes: ReadonlyArray<RegisteredProcess>
  /** The key at which the unread part of the registry begins, if there is one. */
  readonly next: Uint8Array | undefined

  constructor(processes: ReadonlyArray<RegisteredProcess>, next: Uint8Array | undefined) {
    this.processes = processes
    this.next = next
  }

  /** Returns whether it is certain that no live process has any of the roles. */
  lacks(...roles: ReadonlyArray<Role>): boolean {
    return this.next === undefined && this.#withRole(roles).every(({ ref }) => !ref.isAlive)
  }

  /** Returns whether a process has had the role, and all that had it have died. */
  hasLost(role: Role): boolean {
    return this.lacks(role) && this.#withRole([role]).length > 0
  }

  /**
   * Returns the process that has one of the roles and has created the token of a lock or a lease. The token is in
   * hexadecimal, and `millis` is its time of creation, or `Infinity` if that is unknown.
   */
  findOwner(token: string, millis: number, ...roles: ReadonlyArray<Role>): ProcessRef | undefined {
    const backendId = token.slice(0, 2 * BACKEND_ID_BYTES)
    const isOnBackend = ({ entry, ref }: RegisteredProcess) =>
      ref.id.startsWith(backendId) && entry.startedMillis <= millis
    const owners = this.#withRole(roles).filter(isOnBackend)
    return (owners.find(({ ref }) => ref.isAlive) ?? owners[0])?.ref
  }

  /** Returns a process that has the role, and prefers one that is alive and not late. */
  findHealthiest(role: Role): ProcessRef | undefined {
    const refs = this.#withRole([role]).map(({ ref }) => ref)
    return refs.find(({ isAlive, isLate }) => isAlive && !isLate) ?? refs.find(({ isAlive }) => isAlive) ?? refs[0]
  }

  #withRole(roles: ReadonlyArray<Role>): ReadonlyArray<RegisteredProcess> {
    const names = roles.map(printElement)
    return this.processes.filter((process) => names.some((name) => process.roles.has(name)))
  }
}

/** Returns the roles in which a process runs the servers of a definition. */
export const serverRoles = (name: string): ReadonlyArray<Role> => [["host", name], ["started", name]]

/** Reads whole processes, starting at the key `from`. */
export const readRegistryFrom = Effect.fnUntraced(function*(tx: Attempt, from: Uint8Array): Effect.fn.Return<Registry> {
  const { layers, next } = yield* readRegistered(tx, from)
  const processes = layers.flatMap(({ instance, record: entry, roles: list }) => {
    const roles = new Map(list.map((role) => [printElement(role), role]))
    // A peer can mark a layer as failed after that layer has deleted its roles.
    if (entry === undefined || (roles.size === 1 && roles.has(FAILED))) return []
    const id = Bytes.toHex(instance)
    const hostname = sanitizeText(entry.hostname, 255)
    const { pid } = entry
    const ageMillis = tx.timeMillis - entry.renewedMillis
    const isAlive = ageMillis < LIVENESS_MILLIS && !roles.has(FAILED)
    const lateness = isAlive && ageMillis >= LATE_MILLIS && { isLate: true as const }
    return [{ entry, roles, ref: { id, name: `${hostname}:${pid}`, hostname, pid, isAlive, ...lateness } }]
  })
  // A live process deletes the roles of long-dead ones only when its tenant has commits, so hide those that remain.
  const isRecent = ({ entry }: RegisteredProcess) => tx.timeMillis - entry.renewedMillis <= ROLE_EXPIRY_MILLIS
  return new Registry(processes.some(({ ref }) => ref.isAlive) ? processes.filter(isRecent) : processes, next)
})

const CACHE = Symbol.for("effect-dgen/admin/registry")

/** Reads the registry once per transaction attempt. */
export const readRegistry = (tx: Attempt): Effect.Effect<Registry> =>
  Effect.suspend(() =>
    tx.getLocal<Effect.Effect<Registry>>(CACHE) ??
      Effect.flatMap(Effect.cached(readRegistryFrom(tx, registryPrefix(tx.prefix))), (read) => {
        tx.setLocal(CACHE, read)
        return read
      })
  )
