/**
 * Stores the leases of running jobs, so that the rescuer can find the jobs of a crashed worker. It also makes their
 * fencing tokens, each of which identifies one _run_: the time from a job's claim until it stops running.
 *
 * A _lease record_ lists job ids, and holds the time of their last renewal. That time is a _versionstamp_, the number
 * of the renewing commit, so no clocks are compared. The record also has a _heartbeat key_ in `Heartbeats`, which sorts
 * the records by that number. Jobs that were claimed together can share a record, so that one write renews them all.
 *
 * A transaction cannot read its own versionstamp back, so the changes of records are buffered until the commit.
 *
 * Owner: one transaction attempt, which discards the buffer when it ends.
 *
 * 1. Every running job is listed in a record. A record has exactly one heartbeat key, and holds its versionstamp.
 * 2. The transaction that ends a run deletes the job's own record, and does not touch a shared one. The operations on
 *    two jobs therefore do not conflict, and a shared record can list jobs whose run has ended. `coversRun` tells from
 *    a job's token whether the record still applies to it.
 * 3. Only the worker and the rescuer change a shared record. They take a job out of it only if its row shows in the
 *    same transaction that the run has ended, or if they list the job in another record.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { writeUint16 } from "../../base/encoding/fixedWidth.ts"
import * as Key from "../../store/table/key.ts"
import * as Table from "../../store/table/table.ts"
import * as Value from "../../store/table/value.ts"
import { type Attempt, TRANSACTION_ID_BYTES } from "../../store/transaction/attempt/attempt.ts"
import { UndoLog } from "../../store/transaction/attempt/undoLog.ts"
import { type JobKeys, JobType, LEASES, STAMP_BYTES } from "../definition/layout.ts"
import { type JobScope, sameElement } from "../definition/model.ts"

/**
 * A versionstamp has 10 bytes from the store, and then 2 (the _user version_) that order the renewals of one commit.
 */
const USER_VERSION_POSITION = 10

/** A fencing token is the id of the attempt that has claimed the job, followed by two bytes for its index in the claim. */
const CLAIM_ID_BYTES = TRANSACTION_ID_BYTES + 2

/** The bit of that index which says that the job shares its record. */
const SHARED_FLAG = 0x8000

/** The limits of a shared record, which keep it small: the number of its jobs, and the packed size of each id. */
const MAX_SHARING_JOBS = 64
const MAX_SHARING_ID_BYTES = 200

/** The key of a record: the id of its only job, or bytes that begin with the id of the claim. */
export type LeaseName = readonly [kind: "job" | "claim", name: Tuple.Element]

export interface LeaseRecord {
  /** The versionstamp of the record's heartbeat key. */
  readonly stamp: Uint8Array
  readonly jobIds: Tuple.Tuple
}

const NAME = [Key.oneOf("kind", ["job", "claim"]), Key.element("id")] as const

export const Leases = Table.make(JobType, LEASES, {
  key: NAME,
  value: Value.custom<LeaseRecord>(({ jobIds, stamp }) => Tuple.pack(jobIds, stamp), (bytes) => {
    if (bytes.length <= STAMP_BYTES) return undefined
    const jobIds = Result.getOrUndefined(Tuple.unpackResult(bytes.subarray(STAMP_BYTES)))
    return jobIds && { stamp: bytes.slice(0, STAMP_BYTES), jobIds }
  }),
  about: "The versionstamp of a heartbeat, and the running jobs that it stands for.",
  isHot: true
})

export const Heartbeats = Table.make(JobType, "heartbeat", {
  key: [Key.raw("versionstamp")],
  value: Value.tuple(...NAME),
  about: "The lease records, in the commit order of their last heartbeats, so that lease expiry compares no two clocks."
})

// --- tokens ---

export const makeFencingToken = (tx: Attempt, index: number, isShared = false): Uint8Array => {
  const token = new Uint8Array(CLAIM_ID_BYTES + 2)
  token.set(tx.attemptId)
  writeUint16(token, CLAIM_ID_BYTES, isShared ? index | SHARED_FLAG : index)
  return token
}

/** Returns whether there is a token, and its job has a record of its own. */
export const hasOwnLease = (token: Uint8Array | undefined): boolean =>
  token !== undefined && (token[CLAIM_ID_BYTES]! << 8 & SHARED_FLAG) === 0

export const mayShareLease = (id: Tuple.Element): boolean =>
  typeof id === "number" || Tuple.pack([id]).length <= MAX_SHARING_ID_BYTES

export const ownLease = (id: Tuple.Element): LeaseName => ["job", id]

/** Returns the record in which a claim has listed a job. */
export const leaseNameOf = (id: Tuple.Element, token: Uint8Array): LeaseName => {
  if (hasOwnLease(token)) return ownLease(id)
  const index = (token[CLAIM_ID_BYTES]! << 8 | token[CLAIM_ID_BYTES + 1]!) & ~SHARED_FLAG
  const name = token.slice(0, CLAIM_ID_BYTES + 1)
  name[CLAIM_ID_BYTES] = Math.floor(index / MAX_SHARING_JOBS)
  return ["claim", name]
}

/** Returns the record to which a worker moves a job that it no longer holds. Nothing renews that record. */
export const abandonedLease = (token: Uint8Array): LeaseName => ["claim", token]

/** Returns whether a record that lists a job stands for the run with this token, and not for an earlier one. */
export const coversRun = ([kind, name]: LeaseName, token: Uint8Array | undefined): token is Uint8Array => {
  if (token === undefined || hasOwnLease(token) !== (kind === "job")) return false
  return kind === "job" || token.subarray(0, CLAIM_ID_BYTES).every((byte, i) => byte === (name as Uint8Array)[i])
}

// --- the buffer ---

const keyOf = (keys: JobKeys, name: LeaseName): Uint8Array =>
  name[0] === "job" ? keys.ownLease(name[1]) : Leases.of(keys).pack(name)

interface Buffered {
  readonly keys: JobKeys
  readonly name: LeaseName
  readonly key: Uint8Array
  /** The record as it was before this transaction. */
  readonly stored: LeaseRecord | undefined
  /** The jobs that the record lists now. Without any, it is deleted. */
  readonly jobIds: Tuple.Tuple
  /** What the commit writes: nothing, only the list of jobs, or that list and a new heartbeat. */
  readonly change: "none" | "jobs" | "renewal"
}

/** A record that exists must be loaded before it is changed, because its heartbeat key is derived from it. */
class LeaseRecords {
  readonly #tx: Attempt
  readonly #records = new Map<string, Buffered>()
  readonly #undoLog: UndoLog
  /** The user version of each heartbeat that the commit writes. */
  readonly #userVersions = new Map<string, Uint8Array>()

  constructor(tx: Attempt) {
    this.#tx = tx
    tx.beforeCommit.push(() => this.#flush())
    this.#undoLog = new UndoLog(tx)
  }

  /** Reads a record with a conflict. Returns its current jobs, and what was stored before this transaction. */
  load(keys: JobKeys, name: LeaseName): Effect.Effect<Pick<Buffered, "jobIds" | "stored">> {
    const key = keyOf(keys, name)
    const mapKey = Bytes.toLatin1(key)
    const known = this.#records.get(mapKey)
    if (known !== undefined) return Effect.succeed(known)
    return Effect.mapEager(this.#tx.get(key), (bytes) => {
      const stored = bytes && Leases.value.decode(bytes)
      // Another fiber may have loaded and changed the record during the read.
      const record = this.#records.get(mapKey) ??
        { keys, name, key, stored, jobIds: stored?.jobIds ?? [], change: "none" }
      this.#undoLog.set(this.#records, mapKey, record)
      return record
    })
  }

  /** Gives a record a new heartbeat, and sets its jobs. */
  renew(keys: JobKeys, name: LeaseName, jobIds: Tuple.Tuple): void {
    this.#change(keys, name, jobIds, "renewal")
  }

  /** Takes all but these jobs out of a record, and leaves its heartbeat as it is. */
  keepOnly(keys: JobKeys, name: LeaseName, jobIds: Tuple.Tuple): void {
    this.#change(keys, name, jobIds, "jobs")
  }

  remove(keys: JobKeys, name: LeaseName): void {
    this.keepOnly(keys, name, [])
  }

  /** Returns the value that the commit has given to a renewed record, if it is known. For `onCommit` hooks. */
  committedValue(keys: JobKeys, name: LeaseName): Uint8Array | undefined {
    const mapKey = Bytes.toLatin1(keyOf(keys, name))
    const userVersion = this.#userVersions.get(mapKey)
    const { versionstamp } = this.#tx
    if (userVersion === undefined || versionstamp === undefined) return undefined
    const { jobIds } = this.#records.get(mapKey)!
    return Leases.value.encode({ stamp: Bytes.concat(versionstamp, userVersion), jobIds })
  }

  #change(keys: JobKeys, name: LeaseName, jobIds: Tuple.Tuple, change: Buffered["change"]): void {
    const key = keyOf(keys, name)
    const mapKey = Bytes.toLatin1(key)
    const known = this.#records.get(mapKey)
    if (known?.change === "renewal") change = "renewal"
    this.#undoLog.set(this.#records, mapKey, { keys, name, key, stored: known?.stored, jobIds, change })
  }

  #flush(): void {
    // Sort for a deterministic write order, because concurrent reads can fill the map in any order.
    for (const mapKey of [...this.#records.keys()].sort()) {
      const record = this.#records.get(mapKey)!
      if (record.change !== "none") this.#write(mapKey, record)
    }
  }

  #write(mapKey: string, { change, jobIds, key, keys, name, stored }: Buffered): void {
    const tx = this.#tx
    const heartbeats = Heartbeats.of(keys)
    if (jobIds.length > 0 && change === "jobs") return tx.set(key, Leases.value.encode({ ...stored!, jobIds }))
    if (stored !== undefined) heartbeats.clear(tx, [stored.stamp])
    if (jobIds.length === 0) {
      if (stored !== undefined) tx.clear(key)
      return
    }
    // The commit replaces the `0xff` bytes by its number.
    const stamp = new Uint8Array(STAMP_BYTES).fill(0xff, 0, USER_VERSION_POSITION)
    writeUint16(stamp, USER_VERSION_POSITION, tx.nextUserVersion())
    this.#userVersions.set(mapKey, stamp.slice(USER_VERSION_POSITION))
    tx.setVersionstampedKey(heartbeats.pack([stamp]), heartbeats.prefix.length, Heartbeats.value.encode(name))
    tx.setVersionstampedValue(key, Leases.value.encode({ stamp, jobIds }), 0)
  }
}

const LEASE_RECORDS = Symbol.for("effect-dgen/jobs/leaseRecords")

/** Returns the transaction attempt's buffer, creating the buffer on first use. */
export const leaseRecords = (tx: Attempt): LeaseRecords =>
  tx.getOrCreateLocal(LEASE_RECORDS, () => new LeaseRecords(tx))

/** Reads all stored records of a type. The read has no limit, because their number depends only on the running jobs. */
export const readLeases = ({ keys, tx }: Pick<JobScope, "keys" | "tx">) =>
  Effect.map(Leases.of(keys).range(tx, { snapshot: true }), (rows) => rows.filter(Table.isIntact))

/** Takes a job whose row is damaged out of every record. Returns whether one has listed it. */
export const removeFromLeases = Effect.fnUntraced(function*(jobScope: JobScope, id: Tuple.Element) {
  const { keys, tx } = jobScope
  const records = leaseRecords(tx)
  let wasListed = false
  for (const { key: name, value } of yield* readLeases(jobScope)) {
    if (!value.jobIds.some((other) => sameElement(other, id))) continue
    const { jobIds } = yield* records.load(keys, name)
    const rest = jobIds.filter((other) => !sameElement(other, id))
    wasListed ||= rest.length < jobIds.length
    records.keepOnly(keys, name, rest)
  }
  return wasListed
})
