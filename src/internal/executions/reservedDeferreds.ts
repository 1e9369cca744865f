/**
 * The kinds of _reserved deferreds_: entries of a history that are stored like a `DurableDeferred`, but that the library
 * names and completes. Runs, retries and tools must treat each kind in its own way. If each of them tested the prefixes of
 * names, a new kind would be missed in some, and a retry could then keep a failure or drop a value. So they ask this table.
 *
 * A timer is no kind of its own, because its deadline, a `"clock"` entry, says what it is.
 */
import { formatElement } from "../base/diagnostics/formatElement.ts"
import { DURABLE_QUEUE_PREFIX } from "../base/platform/effectInternals.ts"
import { REPLY_PREFIX, toCallPart } from "./callNames.ts"

export interface ReservedDeferred {
  /** Begins the stored name of each deferred of this kind. */
  readonly prefix: string
  /** Whether a step or a timer with this stored name leads to such a deferred. It is then shown and listed as that deferred. */
  readonly hasPart?: (name: string) => boolean

  // --- how it is shown ---

  /** Returns the name under which tools show it, and by which an operator selects it for a retry. */
  readonly toStepName: (name: string) => string
  /** Returns the words for it in a message. */
  readonly describe: (name: string) => string

  // --- how it is retried ---

  /**
   * - An `input` comes from outside, even before the execution starts. An operator's retry keeps it.
   * - A `result` ends work that the execution has started, so it counts as a step, which can fail. A retry keeps a
   *   success, and discards a failure. The replies to calls also depend on their messages (`retry/discardedCalls.ts`).
   */
  readonly role: "input" | "result"

  // --- how it is listed when it is dropped ---

  /** The `kind` and the `reason` of its item among an execution's leftovers. Release 0.2 must know the `kind`. */
  readonly listedAs: { readonly kind: "activity" | "element"; readonly reason?: string; readonly isCall?: true }
  /** Whether it is listed, under its step's name, if the execution ends while a detached fork still waits for it. */
  readonly isWaitListed: boolean
}

const MAILBOX_PREFIX = "DurableMailbox/"

/** Returns the name of the deferred that holds a mailbox's value. The numbers begin at 1. */
export const toValueName = (mailbox: string, number: number): string => `${MAILBOX_PREFIX}${mailbox}/${number}`

/** The inverse of `toValueName`. The name of a mailbox can contain slashes. */
export const fromValueName = (name: string): { readonly mailbox: string; readonly number: number } => {
  const slash = name.lastIndexOf("/")
  return { mailbox: name.slice(MAILBOX_PREFIX.length, slash), number: Number(name.slice(slash + 1)) }
}

export const RESERVED = {
  /** The result of an element of a `DurableQueue`. Its job goes on without a fork that waits for it. */
  queueResult: {
    prefix: DURABLE_QUEUE_PREFIX,
    toStepName: (name) => name,
    describe: (name) => `the deferred "${name}"`,
    role: "result",
    listedAs: { kind: "element" },
    isWaitListed: false
  },
  /** A value of a `DurableMailbox`. A take that still waits has consumed nothing. */
  mailboxValue: {
    prefix: MAILBOX_PREFIX,
    toStepName: (name) => name,
    describe: (name) => {
      const { mailbox, number } = fromValueName(name)
      return `value ${number} of the mailbox ${formatElement(mailbox)}`
    },
    role: "input",
    listedAs: { kind: "activity", reason: "untaken" },
    isWaitListed: false
  },
  /** The reply to a `DgenWorkflow.call`. A call that is still open at the end of its execution is never answered. */
  call: {
    prefix: REPLY_PREFIX,
    hasPart: (name) => toCallPart(name) !== undefined,
    toStepName: (name) => toCallPart(name)?.name ?? name,
    describe: (name) => {
      const call = toCallPart(name)
      return `the ${call?.part === "timeout" ? "timeout of the " : ""}call ${formatElement(call?.name ?? name)}`
    },
    role: "result",
    listedAs: { kind: "activity", isCall: true },
    isWaitListed: true
  }
} as const satisfies Record<string, ReservedDeferred>

const KINDS: ReadonlyArray<ReservedDeferred> = Object.values(RESERVED)

/** Returns the kind of the deferred with this name, or `undefined` for a timer or a deferred of the application. */
export const findReserved = (name: string): ReservedDeferred | undefined =>
  KINDS.find(({ prefix }) => name.startsWith(prefix))

/** Returns the kind that has a step or a timer with this stored name among its parts. */
export const findOwner = (name: string): ReservedDeferred | undefined => KINDS.find(({ hasPart }) => hasPart?.(name))

const DEFERRED_KEY = `["deferred","`

/** Like `findReserved`, for the key of any event, which is the JSON text of its path. */
export const findReservedByKey = (key: string): ReservedDeferred | undefined =>
  key.startsWith(DEFERRED_KEY) ? KINDS.find(({ prefix }) => key.startsWith(prefix, DEFERRED_KEY.length)) : undefined
