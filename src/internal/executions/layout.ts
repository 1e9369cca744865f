/**
 * Defines where and in what form a workflow execution is stored, as far as a signal to it needs that. The engine's layout,
 * `workflows/storage/layout.ts`, adds all other rows.
 *
 * An execution has two main parts:
 *
 * - Its `State` is one row with its status, which callers watch.
 * - Its _history_ lets a run replay the function after a crash or a suspension. It has an `Entry` for the payload, for
 *   each _step_ (an attempt of an activity), and for each _signal_ from outside, such as a completed `DurableDeferred`
 *   or the end of a child. A `Path` such as `["step", "charge", 1]` locates an entry. The history is one range of the
 *   store, because a replay reads all of it.
 *
 * In this file, a _retry_ is an operator's command that discards the end of a history, so that those steps run again.
 */
import * as Effect from "effect/Effect"
import * as Schema from "effect/Schema"
import type * as Tuple from "../../Tuple.ts"
import { formatElement } from "../base/diagnostics/formatElement.ts"
import { packValue } from "../base/encoding/codec.ts"
import { packTransient } from "../base/encoding/transientKeys.ts"
import * as Key from "../store/table/key.ts"
import * as Table from "../store/table/table.ts"
import * as Value from "../store/table/value.ts"
import type { Attempt } from "../store/transaction/attempt/attempt.ts"
import * as Chunks from "../store/transaction/operations/chunks.ts"
import { fitToKey } from "./fitToKey.ts"

/** Identifies an execution within a tenant. */
export interface Address {
  readonly workflow: string
  readonly id: string
}

/** Identifies an execution in a map. `Entry.salt` is derived from this string, so its format must not change. */
export const toAddressKey = ({ id, workflow }: Address): string => JSON.stringify([workflow, id])

export const formatAddress = ({ id, workflow }: Address): string =>
  `workflow ${formatElement(workflow)}, execution ${formatElement(id)}`

/** An error whose message names an execution. Applications see a plain error. */
export class ExecutionError extends Error {
  readonly #address: Address
  readonly #problem: string

  constructor(address: Address, problem: string) {
    super(`${formatAddress(address)}: ${problem}`)
    this.#address = address
    this.#problem = problem
  }

  messageWithin({ id, workflow }: Address): string {
    return id === this.#address.id && workflow === this.#address.workflow ? this.#problem : this.message
  }
}

/** The names under which the rows of one execution are stored. Their tables describe them. */
type Kind = "state" | "signal" | "inbox" | "parent" | "result" | "waits" | "failing" | "ending" | "history"

/**
 * Returns the store key of an execution's row, or the prefix of its rows of one kind. It may be pooled memory, so code
 * that keeps it during a wait must call `Bytes.detach`.
 */
export const keyOf = (
  { prefix }: { readonly prefix: Uint8Array },
  { id, workflow }: Address,
  kind: Kind,
  path: Tuple.Tuple = []
): Uint8Array => packTransient([...WORKFLOWS, workflow, kind, fitToKey(id), ...path.map(fitToKey)], prefix)

export const statusKey = (
  { prefix }: Attempt,
  { id, workflow }: Address,
  state: Pick<State, "status" | "startedAt">
): Uint8Array =>
  packTransient([...WORKFLOWS, workflow, "status", state.status, Math.floor(state.startedAt), id], prefix)

/**
 * The position of an entry in the history. The first element selects one of the `History` tables: `"value"` is
 * `OperationValues`, and `"turn"` is `MarkRows`.
 */
export type Path =
  | readonly ["payload"]
  | readonly ["step", name: string, attempt: number]
  | readonly ["deferred" | "clock" | "value" | "patch", name: string]
  | readonly ["child", workflow: string, id: string]
  | readonly ["turn", number: number]

/**
 * A `"running"` execution has a job that is due or leased. A `"suspended"` one waits for a signal or a timer. A
 * `"stopped"` one waits for an operator or for other code, and neither a deferred nor a timer wakes it.
 */
export const STATUSES = ["running", "suspended", "stopped", "succeeded", "failed", "interrupted"] as const

/** It is stored as a map. Fields that a later release adds are not validated, and stay as they are when the row is rewritten. */
const State = Schema.Struct({
  status: Schema.Literals(STATUSES),
  startedAt: Schema.Finite,
  updatedAt: Schema.Finite,
  /** Makes every version of the row different, which watches need. */
  revision: Schema.Int,
  /** The requested interrupt. A `"safe"` one waits for the activities in progress, and an `"unsafe"` one does not. */
  interrupt: Schema.Literals(["none", "safe", "unsafe"]),
  /** The time of the first request for an interrupt, and its place among the signals (see `Entry.ordinal`). */
  interruptedAt: Schema.optional(Schema.Struct({ at: Schema.Finite, ordinal: Schema.Int })),
  /** Whether an operator has decided that the execution ends without its remaining compensations and finalizers. */
  isTerminated: Schema.optional(Schema.Boolean),
  /**
   * Whether a fresh replay has been requested: by `resume` or a retry. It stays set until a run suspends, stops or
   * finishes the execution.
   */
  isResumed: Schema.Boolean,
  /** Set with `isResumed` if that request is no retry, and so does not make the execution wait for a place (`places.ts`). */
  isUnderWay: Schema.optional(Schema.Boolean),
  /** Identifies the suspended run that a process keeps in memory. Any other run removes it when it begins. */
  cachedRun: Schema.optional(Schema.String),
  /**
   * Why the execution is stopped or makes no progress:
   *
   * - `mismatch`: the code no longer does what the history records.
   * - `finalizer`: a compensation or a finalizer has not succeeded. This problem stays during the next run, which may
   *   only be trying it again, until one of those that it names has succeeded.
   * - `lostRuns`: the leases of too many runs in a row have expired, as in crashes.
   * - `blocked`: the function has waited too long for something that is not an event, such as a promise.
   */
  problem: Schema.optional(Schema.Struct({
    kind: Schema.Literals(["mismatch", "finalizer", "lostRuns", "blocked"]),
    /** The names of the compensations and finalizers that the message names, and that an operator can give up. */
    finalizers: Schema.optionalKey(Schema.Array(Schema.String)),
    /** Their activities that only a forced `resume` repeats, because their idempotency keys may have expired. */
    expired: Schema.optionalKey(Schema.Array(Schema.String)),
    message: Schema.String
  })),
  /**
   * Since when the code has not fitted the history, and which tenant layers (usually one per process) have failed to
   * replay it, by their ids in hexadecimal. Unlike `problem`, it is not cleared when another run begins.
   */
  mismatch: Schema.optional(Schema.Struct({ since: Schema.Finite, triedBy: Schema.Array(Schema.String) })),
  /** Whether the execution has failed with a defect that its workflow does not capture. `resume` then runs it again. */
  canRunAgain: Schema.optionalKey(Schema.Boolean),
  /**
   * The number of events that a retry keeps, if deleting the rest did not fit its transaction. The next run does that.
   */
  cut: Schema.optional(Schema.Int),
  /** The priority of the execution's job, and its packed concurrency key, which groups the jobs that share limits. */
  priority: Schema.optional(Schema.Int),
  concurrencyKey: Schema.optional(Schema.Uint8Array),
  /** The encoded context of the span that started the execution. The job holds it too, but does not always exist. */
  trace: Schema.optionalKey(Schema.Unknown),
  /** The idempotency key that determines the id (`toStoredKey`). Absent if the payload has redacted fields. */
  key: Schema.optionalKey(Schema.String),
  /** The parent that has started the execution as its child, as `toOwner` returns it. Other parents have only joined it. */
  owner: Schema.optionalKey(Schema.String),
  /** The packed definition name and id of the server that started the execution. */
  starter: Schema.optionalKey(Schema.Uint8Array),
  /** The encoded recipient of the _continuation_: the message that tells a server how the execution has ended. */
  onEnd: Schema.optionalKey(Schema.Unknown),
  /**
   * With `onEnd`: a copy of `Entry.salt`, and how often the execution has ended, since a retry lets it end again.
   * Together they give each continuation its own identity.
   */
  salt: Schema.optionalKey(Schema.String),
  ends: Schema.optional(Schema.Int),
  /** Whether the execution has ever had a row in `LeftoverLists`. */
  mayOwe: Schema.optionalKey(Schema.Boolean)
})

export type State = typeof State.Type

/**
 * How an execution was started. The payload's entry has a copy of these fields, so that an execution can be removed
 * even if its state row is damaged.
 */
export type Origin = Pick<State, "key" | "starter" | "owner" | "onEnd">

export const isFinished = ({ status }: Pick<State, "status">): boolean =>
  status === "succeeded" || status === "failed" || status === "interrupted"

export const isUnfinished = (state: State | undefined): state is State => state !== undefined && !isFinished(state)

/** Returns `undefined` if the row is damaged. */
export const decodeState = (bytes: Uint8Array): State | undefined => States.value.decode(bytes)

const damaged = (address: Address) =>
  Effect.die(new ExecutionError(address, "a stored row is damaged. Run `effect-dgen tenants check`"))

export const requireState = (address: Address, bytes: Uint8Array | undefined): Effect.Effect<State | undefined> => {
  const state = bytes && decodeState(bytes)
  return bytes !== undefined && state === undefined ? damaged(address) : Effect.succeed(state)
}

/** Reads the state row for a tool, with a snapshot read. A damaged row counts as missing. */
export const peekState = (tx: Attempt, { id, workflow }: Address): Effect.Effect<State | undefined> =>
  States.in(tx.prefix, [workflow]).get(tx, [fitToKey(id) as string], "snapshot")

export const readState = (tx: Attempt, address: Address): Effect.Effect<State | undefined> =>
  Effect.flatMapEager(tx.get(keyOf(tx, address, "state")), (bytes) => requireState(address, bytes))

/** A payload or an exit that tools can redact without its schema. Without a mask, they hide the value. */
export interface Masked {
  /** The stored redaction mask (`base/redaction/storedMask.ts`), or `false` if the schema has no redacted part. */
  readonly mask?: ReadonlyArray<unknown> | false
}

/** A stored value with its times. The value is JSON, and is absent only for an unfinished child. */
export interface Entry extends Masked, Origin {
  readonly at: number
  /** The time at which a step began. */
  readonly startedAt?: number
  /**
   * Only in the payload's entry. It makes the execution's random numbers and `DgenWorkflow.idempotencyKey` differ
   * from those of an earlier or later execution with the same id.
   */
  readonly salt?: string
  /** The number of signals that the execution had received before this one. It orders signals with the same time. */
  readonly ordinal?: number
  /** When a clock (a durable timer) has ended, and whether it fired or was cancelled. */
  readonly end?: { readonly at: number; readonly hasFired: boolean }
  /**
   * Whether the execution itself has completed a deferred. A retry can discard it, whereas it keeps outside signals.
   */
  readonly isOwn?: boolean
  /** Whether a step has committed together with the writes of its activity. */
  readonly isTransaction?: boolean
  /** On the payload and on each row of marks, unless a build before 0.1 has written it. */
  readonly guarded?: boolean
  /** On the payload and on each row of marks: the version of the writer's rules. Release 0.1 has stored none. */
  readonly rules?: number
  /** The idempotency keys that a step's activity has derived from other names than its own (`guards/providerKeys.ts`). */
  readonly providerKeys?: ReadonlyArray<string>
  /** Whether a step's activity has executed a workflow, which a replay cannot see (`leftovers/branches.ts`). */
  readonly hasExecuted?: boolean
  /**
   * Set on an offer to a `DurableQueue` if a retry has discarded the element's failure. Each replay then offers the
   * element again, until it has a new result. Also set on the first attempt of a `compensable` request if a retry has
   * discarded attempts that had no answer.
   */
  readonly isRetried?: boolean
  /** Only on the entry of a first attempt, if it is that of a `compensable` request: the request's name. */
  readonly request?: string
  /**
   * Only on the entry of a child, if the parent has stopped needing it before it ended, as after a failure or a timeout.
   * It says whether that has interrupted the child.
   */
  readonly released?: "interrupted" | "spared"
  /** Only on the entry of a released child, if that has ended the child before it ever ran. */
  readonly hasNeverRun?: boolean
  readonly value?: unknown
}

export const ENTRY = Value.chunked(
  Value.schema(Schema.declare((entry): entry is Entry => typeof (entry as Entry)?.at === "number"))
)

export const ID = Key.string("id")

export const Workflow = Table.space(Table.Library, "f", [Key.string("workflow")], "A workflow")

/** The elements that precede a workflow's name in a key. */
const WORKFLOWS = Workflow.elements([])

export const States = Table.make(Workflow, "state", {
  key: [ID],
  value: Value.schema(State),
  about: "The state row, which callers watch: the status, the times and a requested interrupt."
})

export const Statuses = Table.make(Workflow, "status", {
  key: [Key.oneOf("status", STATUSES), Key.number("start time"), ID],
  value: Value.empty,
  about: "The executions by status."
})

/** Returns `undefined` if the value is damaged. */
export const decodeEntry = (value: Chunks.ChunkedValue): Entry | undefined => ENTRY.decode(Chunks.bytesIfIntact(value))

export const requireEntry = (address: Address, value: Chunks.ChunkedValue): Effect.Effect<Entry> => {
  const entry = decodeEntry(value)
  return entry === undefined ? damaged(address) : Effect.succeed(entry)
}

export const readEntry = (
  tx: Attempt,
  address: Address,
  kind: "history" | "result",
  path?: Path
): Effect.Effect<Entry | undefined> => readEntryAt(tx, address, keyOf(tx, address, kind, path))

export const readEntryAt = (tx: Attempt, address: Address, key: Uint8Array): Effect.Effect<Entry | undefined> =>
  Effect.flatMap(Chunks.read(tx, key), (value) => value === undefined ? Effect.undefined : requireEntry(address, value))

/** Writes an entry. Any earlier entry at `key` must have been cleared. */
export const writeEntry = (tx: Attempt, key: Uint8Array, entry: Entry): Entry => {
  Chunks.write(tx, key, packValue(entry))
  return entry
}
