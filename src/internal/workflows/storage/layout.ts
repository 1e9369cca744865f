/**
 * The keys and rows of workflow executions, which the engine and the tools share. Each execution has a _state row_ with
 * its status, and a history. An _entry_ is a stored value with its times, such as the payload or a step's result.
 *
 * The history is everything that a replay reads, so it is one range. Its values and the result are entries, in chunks.
 */
import * as Effect from "effect/Effect"
import * as Schema from "effect/Schema"
import { hash } from "node:crypto"
import * as Tuple from "../../../Tuple.ts"
import { formatElement } from "../../base/diagnostics/formatElement.ts"
import { formatThrownMessage } from "../../base/diagnostics/formatError.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { packValue } from "../../base/encoding/codec.ts"
import * as Ranges from "../../base/encoding/tuple/ranges.ts"
import { SLEEP_PREFIX } from "../../base/platform/effectInternals.ts"
import * as Key from "../../store/table/key.ts"
import * as Table from "../../store/table/table.ts"
import * as Value from "../../store/table/value.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import * as Chunks from "../../store/transaction/chunks.ts"
import { speculate } from "../../store/transaction/reads/speculation.ts"
import { toStepName } from "./stepNames.ts"

/** Identifies an execution within a tenant. */
export interface Address {
  readonly workflow: string
  readonly id: string
}

/** Identifies an execution in a map. Salts are derived from it, so it must not change. */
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

/** Describes an error of an execution without naming that execution. An error about its child still names the child. */
export const problemOf = (address: Address, error: unknown): string =>
  error instanceof ExecutionError ? error.messageWithin(address) : formatThrownMessage(error)

export const workflowsPrefix = (tenantPrefix: Uint8Array): Uint8Array => Workflow.prefix(tenantPrefix, [])

/** Returns the path of the first offer of a `DurableQueue` element, given the name of its result. */
export const offerOf = (result: string): Path => ["value", `offer/${result}#1`]

type Kind = "state" | "signal" | "inbox" | "parent" | "result" | "waits" | "history"

/** Maximum length of a name in a key, in UTF-16 code units. */
const MAX_NAME_LENGTH = 1_000

/** Replaces a name that a key cannot contain by its start and its digest. The result is its own replacement. */
export const fitToKey = (element: Tuple.Element): Tuple.Element =>
  typeof element !== "string" || (element.length <= MAX_NAME_LENGTH && element.isWellFormed())
    ? element
    : `${element.slice(0, 100).toWellFormed()}#${hash("sha256", Buffer.from(element, "utf16le"))}`

/** Returns the key of an execution's row, or the prefix of its rows of one kind. */
export const keyOf = (
  { prefix }: { readonly prefix: Uint8Array },
  { id, workflow }: Address,
  kind: Kind,
  path: Tuple.Tuple = []
): Uint8Array => Tuple.pack([...WORKFLOWS, workflow, kind, fitToKey(id), ...path.map(fitToKey)], prefix)

export const statusKey = (
  { prefix }: Attempt,
  { id, workflow }: Address,
  state: Pick<State, "status" | "startedAt">
): Uint8Array => Statuses.in(prefix, [workflow]).pack([state.status, Math.floor(state.startedAt), id])

export const statusPrefix = ({ prefix }: Attempt, workflow: string, status: State["status"]): Uint8Array =>
  Tuple.pack([workflow, "status", status], workflowsPrefix(prefix))

/** The rows by which tools find an execution, except its status entry. They never change. */
export const originRows = (
  { prefix }: Attempt,
  { id, workflow }: Address,
  { key, startedAt, starter }: Origin & Pick<State, "startedAt">
): ReadonlyArray<Uint8Array> => {
  const rows: Array<Uint8Array> = []
  if (key !== undefined) rows.push(Keys.in(prefix, [workflow]).pack([key, id]))
  if (starter !== undefined) {
    rows.push(StartedBy.in(prefix, []).pack([digestOfServer(starter), Math.floor(startedAt), workflow, id]))
  }
  return rows
}

/** A packed server address can fill a key by itself. */
export const digestOfServer = (packed: Uint8Array): Uint8Array => hash("sha256", packed, "buffer").subarray(0, 16)

/** The position of an entry in the history. */
export type Path =
  | readonly ["payload"]
  | readonly ["step", name: string, attempt: number]
  | readonly ["deferred" | "clock" | "value" | "patch", name: string]
  | readonly ["child", workflow: string, id: string]
  | readonly ["turn", number: number]
  | readonly ["use", key: string, activity: string, attempt: number]

/** Returns the key by which a run knows an entry, and the event that the entry belongs to. */
export const toEventKey = (path: Tuple.Tuple): string => JSON.stringify(path.map(fitToKey))

export const fromEventKey = (key: string): Path => JSON.parse(key) as Path

/** The keys of the events that start and interrupt the function. */
export const START = toEventKey(["payload"])
export const INTERRUPT = toEventKey(["interrupt"])

/** The key of the note that the function has failed, and that its compensations begin. */
export const COMPENSATION = toEventKey(["compensation"])

/** The key of the note that an attempt of an activity has failed, and that its own compensations begin. */
export const compensationOf = (name: string, attempt: number): string => toEventKey(["compensation", name, attempt])

const KIND_NAMES: Partial<Record<Path[0], string>> = { step: "activity", value: "operation" }

/** Names the entry or the event with this key in a message. */
export const formatEvent = (key: string): string => {
  const [kind, name] = fromEventKey(key)
  const what = KIND_NAMES[kind] ?? kind
  if (name === undefined) return `the ${what}`
  return `the ${String(name).startsWith(SLEEP_PREFIX) ? "timer" : what} "${toStepName(String(name))}"`
}

/** A `"running"` execution has a job that is due or leased. No signal wakes a `"stopped"` one. */
export const STATUSES = ["running", "suspended", "stopped", "succeeded", "failed", "interrupted"] as const

const State = Schema.Struct({
  status: Schema.Literals(STATUSES),
  startedAt: Schema.Finite,
  updatedAt: Schema.Finite,
  /** Makes every version of the row different, which watches need. */
  revision: Schema.Int,
  interrupt: Schema.Literals(["none", "safe", "unsafe"]),
  /** The time and the signal ordinal of the first request for an interrupt. */
  interruptedAt: Schema.optional(Schema.Struct({ at: Schema.Finite, ordinal: Schema.Int })),
  /** Whether `resume`, or an unsafe interrupt of the stopped execution, awaits a replay. It stays set until a run ends its job. */
  isResumed: Schema.Boolean,
  /** Identifies the suspended run that a process keeps in memory. Any other run removes it when it begins. */
  cachedRun: Schema.optional(Schema.String),
  /** Why the engine or an operator has stopped the execution, or why its run makes no progress. */
  problem: Schema.optional(Schema.Struct({
    kind: Schema.Literals(["mismatch", "lostRuns", "operator", "blocked"]),
    /** The activities because of which an operator has stopped it since its last run. */
    activities: Schema.optionalKey(Schema.Array(Schema.String)),
    message: Schema.String
  })),
  /**
   * Since when the code has not fitted the history, and the ids, in hexadecimal, of the tenant layers that have tried it.
   * Unlike the problem, it stays during further tries.
   */
  mismatch: Schema.optional(Schema.Struct({ since: Schema.Finite, triedBy: Schema.Array(Schema.String) })),
  /** Whether the execution has failed with a defect that its workflow does not capture. `resume` then runs it again. */
  canRunAgain: Schema.optionalKey(Schema.Boolean),
  /**
   * The number of events that a retry keeps, if deleting the rest did not fit its transaction. The next run does that.
   */
  cut: Schema.optional(Schema.Int),
  /** The priority and the packed concurrency key of the execution's jobs. */
  priority: Schema.optional(Schema.Int),
  concurrencyKey: Schema.optional(Schema.Uint8Array),
  /** The encoded context of the span that started the execution. The job holds it too, but does not always exist. */
  trace: Schema.optionalKey(Schema.Unknown),
  /** The idempotency key, as `toStoredKey` returns it. It is absent if the payload has redacted fields. */
  key: Schema.optionalKey(Schema.String),
  /** Whether a parent has started the execution. */
  isChild: Schema.optionalKey(Schema.Boolean),
  /** The packed definition and tuid of the server that started the execution. */
  starter: Schema.optionalKey(Schema.Uint8Array),
  /** The encoded recipient of the continuation. */
  onEnd: Schema.optionalKey(Schema.Unknown),
  /** With a continuation: the execution's salt and its number of ends so far, which give each message its identity. */
  salt: Schema.optionalKey(Schema.String),
  ends: Schema.optional(Schema.Int)
})

export type State = typeof State.Type

/** The payload's entry has a copy, with which an execution whose state row is damaged can be removed. */
export type Origin = Pick<State, "key" | "starter" | "isChild" | "onEnd">

export const isFinished = ({ status }: Pick<State, "status">): boolean =>
  status === "succeeded" || status === "failed" || status === "interrupted"

export const isUnfinished = (state: State | undefined): state is State => state !== undefined && !isFinished(state)

/**
 * Whether an unsafe interrupt has found the execution stopped. It then ends even if the code does not fit its history.
 */
export const isGivenUp = ({ interrupt, isResumed }: State): boolean => isResumed && interrupt === "unsafe"

export const hasTried = ({ instance }: { readonly instance: Uint8Array }, { mismatch }: State): boolean =>
  mismatch?.triedBy.includes(Bytes.toHex(instance)) === true

/** Whether the job of a stopped execution is due only so that other tenant layers can try it. */
export const isLeftToOthers = (layer: { readonly instance: Uint8Array }, state: State): boolean =>
  state.status === "stopped" && hasTried(layer, state)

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

/** Where the function, or an attempt of an activity, has first derived an idempotency key. */
export interface KeyUse {
  /** A `compensation` is an activity that a compensation has called, and a `finalizer` is the compensation's own code. */
  readonly role: "forward" | "compensation" | "finalizer"
  /** The key of the latest event that the code had received. */
  readonly after: string | null
}

/** How often retries have changed an idempotency key, and whether a discarded compensation has used it successfully. */
export type KeyState = readonly [name: string, generation: number, isSpent: boolean]

/** A stored value with its times. The value is JSON, and is absent only for an unfinished child. */
export interface Entry extends Masked, Origin {
  readonly at: number
  /** The time at which a step began. */
  readonly startedAt?: number
  /** Makes the random numbers and the keys of an execution differ from those of any other with its id. The payload has it. */
  readonly salt?: string
  /** The keys that a retry has changed or found spent. The payload has it. */
  readonly keys?: ReadonlyArray<KeyState>
  /** Orders the signals of one execution that have the same time. */
  readonly ordinal?: number
  /** How a clock has ended, and when. */
  readonly end?: { readonly at: number; readonly hasFired: boolean }
  /**
   * Whether the execution itself has completed a deferred. A retry can discard it, whereas it keeps outside signals.
   */
  readonly isOwn?: boolean
  /** Whether a step has committed together with the writes of its activity. */
  readonly isTransaction?: boolean
  /** Whether a retry has discarded the result of an offer, which each replay then repeats until there is another. */
  readonly isRetried?: boolean
  readonly value?: unknown
}

const ENTRY = Value.chunked(
  Value.schema(Schema.declare((entry): entry is Entry => typeof (entry as Entry)?.at === "number"))
)

const ID = Key.string("id")

const Workflow = Table.space(Table.Library, "f", [Key.string("workflow")], "A workflow")

/** The elements that precede a workflow's name in a key. */
const WORKFLOWS = Workflow.elements([])

/** A table whose keys begin with the id of an execution. */
export type ExecutionTable = Table.Table<typeof Workflow, any, any>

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

export const Keys = Table.make(Workflow, "key", {
  key: [Key.string("idempotency key"), ID],
  value: Value.empty,
  about: "The executions by idempotency key."
})

export const StartedBy = Table.make(Table.Library, "started", {
  key: [Key.bytes("digest of a server"), Key.number("start time"), Key.string("workflow"), ID],
  value: Value.empty,
  about: "The workflow executions that each server has started."
})

export const Signals = Table.make(Workflow, "signal", {
  key: [ID],
  value: Value.bytes,
  about: "Counts the signals. A run watches it, and then reads its inbox."
})

export const Inbox = Table.make(Workflow, "inbox", {
  key: [ID, Key.integer("ordinal"), Key.bytes("path")],
  value: Value.empty,
  about: "The deferreds, clocks and ends of children that no run has read yet."
})

export const Parents = Table.make(Workflow, "parent", {
  key: [ID, Key.string("workflow"), ID],
  value: Value.empty,
  about: "The parents of an execution."
})

export const Results = Table.make(Workflow, "result", {
  key: [ID],
  value: ENTRY,
  about: "The exit, or the cause with which the execution is suspended."
})

export const Waits = Table.make(Workflow, "waits", {
  key: [ID],
  value: ENTRY,
  about: "What a suspended execution waits for, or the slow activities of a running one."
})

const History = Table.space(Workflow, "history", [ID], "The history of an execution")

export type HistoryTable = Table.Table<typeof History, any, Entry>

export const Payloads = Table.make(History, "payload", { key: [], value: ENTRY, about: "The payload." })

export const Steps = Table.make(History, "step", {
  key: [Key.string("activity"), Key.number("attempt")],
  value: ENTRY,
  about: "The exit of one attempt of an activity."
})

export const DeferredsAndClocks = Table.make(History, [], {
  key: [Key.oneOf("kind", ["deferred", "clock"]), Key.string("name")],
  value: ENTRY,
  about: "The exit of a `\"deferred\"`, or the deadline of a `\"clock\"`."
})

export const Children = Table.make(History, "child", {
  key: [Key.string("workflow"), ID],
  value: ENTRY,
  about: "A child, and its exit once the parent has seen it."
})

export const Patches = Table.make(History, "patch", {
  key: [Key.string("name")],
  value: ENTRY,
  about: "The marker of a patch."
})

/** The key element `"turn"` is only the stored name of these rows. They have nothing to do with a server's turns. */
export const MarkRows = Table.make(History, "turn", {
  key: [Key.integer("number")],
  value: ENTRY,
  about:
    "The order and the times of the events that one commit has recorded, and the waits that were open or cancelled."
})

export const KeyUses = Table.make(History, "use", {
  key: [Key.string("name of a key"), Key.string("activity"), Key.number("attempt")],
  value: ENTRY,
  about: "An attempt of an activity has derived an idempotency key. The function has the attempt 0."
})

export const OperationValues = Table.make(History, "value", {
  key: [Key.string("operation")],
  value: ENTRY,
  about: "The result of an operation of the workflow's function, such as a poll."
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

/** Predicts that no key has this prefix, which saves the round trip of reading it. */
export const expectEmpty = (tx: Attempt, prefix: Uint8Array): void =>
  speculate(tx, { begin: prefix, end: Ranges.endOf(prefix) }, undefined)

/** Writes an entry. Any earlier entry at `key` must have been cleared. */
export const writeEntry = (tx: Attempt, key: Uint8Array, entry: Entry): Entry => {
  Chunks.write(tx, key, packValue(entry))
  return entry
}

export const missingExecution = (address: Address): Error =>
  new ExecutionError(address, "the execution no longer exists. An operator has removed it, or its retention has ended")
