/**
 * Calls the SQL functions behind one `transactWith` call on the application's connection, and turns their refusals into
 * errors (`backend/postgres/userTransaction/stagedWrites.ts`). A call begins, reads, and then _stages_ its writes: it
 * stores them for a trigger to commit with the application's transaction. With them it stores a _digest_ (a hash) of
 * each read, by which the trigger detects a conflict. A _partition_ is normally one tenant.
 */
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import { randomUUID } from "node:crypto"
import type { KeyRange, Mutation } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import { type Partition, partitionLockId } from "../../backend/postgres/common/partitions.ts"
import type { ReadWriteSet } from "../../backend/postgres/common/writeSet.ts"
import type { PostgresInternals } from "../../backend/postgres/driver/internals.ts"
import { summarize } from "../../backend/postgres/notifications/writeSummary.ts"
import { type CallFunction, callSql, enableTriggerSql } from "../../backend/postgres/userTransaction/clientSql.ts"
import type { Refusal } from "../../backend/postgres/userTransaction/stagedWrites.ts"
import { backendError } from "../../backend/shared/errors.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import type { RangeRead } from "../transaction/cache/reads.ts"
import { invalidArgument, misconfiguration, queryJson, type UserClient } from "./clientAdapter.ts"

/** Describes the transaction that is open on the application's client. */
export interface UserTransactionInfo {
  readonly storeId: string
  /** Identifies the period since the store's last restart or restore. It is `null` until a backend has begun one. */
  readonly incarnation: string | null
  readonly isolation: string
  /** Whether the call's tenant does not exist. */
  readonly isRemoved: boolean
  /** The latest version that was allocated in any partition. */
  readonly version: string
  /** Number of versionstamps that the transaction's earlier calls have used. This call continues their numbering. */
  readonly userVersions: number
  /** Size of the reads and writes of earlier calls. */
  readonly bytes: number
  /** The partition of the latest call that staged anything, in hexadecimal. */
  readonly previousPartition: string | null
}

/**
 * A write, with its key and value in hexadecimal. For `clearRange`, they are the bounds of the range. `stamp` is the
 * offset at which the store fills in a versionstamp, or 0 if there is none.
 */
export type EncodedMutation = readonly [op: Mutation["op"], key: string, value: string | null, stamp: number]

/** The result of a list of reads. Keys and values are in hexadecimal. */
export interface ReadResults {
  /** The stored rows, each with the number of its read, which starts at 1. */
  readonly rows: ReadonlyArray<readonly [read: number, key: string, value: string]>
  /** The digest of each read, or `null` if it has none. */
  readonly digests: ReadonlyArray<string | null>
  /** The writes to any of the ranges that other transactions have committed, but that are not yet applied to `rows`. */
  readonly pending: ReadonlyArray<EncodedMutation>
  /** The uncommitted writes of this transaction's earlier calls to those ranges. `rows` lacks them too. */
  readonly staged: ReadonlyArray<EncodedMutation>
  /** Whether a result may come from a commit that is visible but not yet known to be durable. */
  readonly isUnconfirmed: boolean
}

export interface ReadDigest extends KeyRange {
  readonly digest: string
  /** Whether the call depends only on the existence of the key. */
  readonly isExistence: boolean
}

export const partitionToHex = (partition: Partition): string => Bytes.toHex(Bytes.fromLatin1(partition))

const encodeMutation = (mutation: Mutation): EncodedMutation => {
  const { op } = mutation
  if (op === "clearRange") return [op, Bytes.toHex(mutation.begin), Bytes.toHex(mutation.end), 0]
  if (op === "clear") return [op, Bytes.toHex(mutation.key), null, 0]
  const value = Bytes.toHex(op === "add" ? mutation.operand : mutation.value)
  return [op, Bytes.toHex(mutation.key), value, "position" in mutation ? mutation.position : 0]
}

const refusalError = (refusal: Refusal, schema: string): BackendError => {
  if (refusal === "standby") {
    const message = "PostgresBackend.transactWith: the client is connected to a standby. Connect it to the primary"
    return backendError("ReadOnly", message)
  }
  if (refusal === "triggerDisabled") {
    const problem = "the trigger that commits the writes is disabled, so they would be lost"
    return misconfiguration(`${problem}. Enable it with ${enableTriggerSql(schema)}`)
  }
  return invalidArgument(
    {
      readOnly: "the client's transaction is READ ONLY",
      finalized: "SET CONSTRAINTS has already applied the earlier calls. No further call is allowed in this " +
        "transaction. Run SET CONSTRAINTS only after the last transactWith",
      noTransaction: "no transaction is open on this client, or it ended during the call: begin a transaction on the " +
        "client first, and pass the client itself, not a pool",
      concurrent: "another call ran in the same transaction: wait for each call to finish before starting the next"
    }[refusal]
  )
}

type Argument = string | number | bigint | ReadonlyArray<unknown>

export class UserCall {
  readonly #id = randomUUID()
  readonly #client: UserClient
  readonly #internals: PostgresInternals

  constructor(client: UserClient, internals: PostgresInternals) {
    this.#client = client
    this.#internals = internals
  }

  begin(partition: Partition): Effect.Effect<UserTransactionInfo, BackendError> {
    return this.#run("begin_call", [partitionToHex(partition)])
  }

  /** A read with limit 0 only returns the digest of its range. */
  read(partition: Partition, reads: ReadonlyArray<RangeRead>): Effect.Effect<ReadResults, BackendError> {
    return this.#run("read_for_call", [
      ...this.#partitionArguments(partition),
      reads.map(({ begin, end, limit, reverse }) => [
        Bytes.toHex(begin),
        Bytes.toHex(end),
        limit <= Number.MAX_SAFE_INTEGER ? Math.ceil(limit) : null,
        reverse ? -1 : 1
      ])
    ])
  }

  /** Stages the call's writes and digests. `info.userVersions` and `info.bytes` must already include this call. */
  stage(
    info: UserTransactionInfo,
    rwSet: ReadWriteSet,
    digests: ReadonlyArray<ReadDigest>
  ): Effect.Effect<void, BackendError> {
    const clears = rwSet.clears.map(({ begin, end }): Mutation => ({ op: "clearRange", begin, end }))
    return this.#run("stage_call", [
      ...this.#partitionArguments(rwSet.partitions[0]!),
      info.incarnation!,
      info.userVersions,
      info.bytes,
      this.#internals.context.summaries.encode(summarize([rwSet])),
      digests.map(({ begin, digest, end, isExistence }) => [Bytes.toHex(begin), Bytes.toHex(end), digest, isExistence]),
      [...clears, ...rwSet.points.values(), ...rwSet.versionstampedKeys].map(encodeMutation)
    ])
  }

  #partitionArguments(partition: Partition) {
    return [partitionLockId(this.#internals.storeId, partition), partitionToHex(partition)]
  }

  #run<A>(name: CallFunction, args: ReadonlyArray<Argument>): Effect.Effect<A, BackendError> {
    const { schema } = this.#internals.context
    const values = [this.#id, ...args].map((arg) => typeof arg === "object" ? JSON.stringify(arg) : String(arg))
    return Effect.flatMap(
      queryJson(this.#client, callSql(schema, name), values),
      (result) =>
        Predicate.hasProperty(result, "refusal")
          ? Effect.fail(refusalError(result.refusal as Refusal, schema))
          : Effect.succeed(result as A)
    )
  }
}
