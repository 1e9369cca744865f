/** The model of what is wrong in a tenant. The Admin module, the CLI and the dashboard all report these problems. */
import type * as DateTime from "effect/DateTime"
import type { Draft } from "../display/publish.ts"
import type { ElementRow, Tuid } from "../display/tupleSyntax.ts"

/**
 * The reason why a server counts as stuck. A server's problems are in this order, so causes precede their effects.
 *
 * - `damaged`: its header or the message at the head of its queue is damaged.
 * - `unloadableState`: a host or consumer cannot load or migrate its state.
 * - `crashing`: the message at the head of its queue has failed delivery attempts.
 * - `blocked`: that message waits for something else, such as room in another server's queue or a faster store.
 * - `undecodable`: no running consumer can decode that message.
 * - `abandonedLock`: its lock has expired, or the process that acquired it is not alive.
 * - `longLock`: its lock has been held for longer than `olderThan`.
 * - `noHost`: it is hosted and has messages, but no live process hosts its definition.
 * - `blockedActions`: its first durable action has failed, or has been due for longer than `olderThan`.
 * - `oldMessage`: the message at the head of its queue is older than `olderThan`.
 * - `lateTimers`: a timer has been due for longer than `olderThan`, and waits for the server and not for a host.
 * - `deadLetters`: it has dead letters.
 * - `deadActions`: it has requested a durable action that is dead.
 * - `unindexed`: it is a duplicate in a unique index, or its keys in an index cannot be computed.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export type StuckReason =
  | "damaged"
  | "unloadableState"
  | "crashing"
  | "blocked"
  | "undecodable"
  | "abandonedLock"
  | "longLock"
  | "noHost"
  | "blockedActions"
  | "oldMessage"
  | "lateTimers"
  | "deadLetters"
  | "deadActions"
  | "unindexed"

/**
 * Something that needs an operator's attention.
 *
 * @stability unstable
 */
export interface Problem<out Tag extends string = StuckReason> {
  readonly _tag: Tag
  /** What is wrong, in one sentence. */
  readonly description: string
  /** When the problem began, or the closest time that is stored. */
  readonly startedAt: DateTime.Utc | undefined
  /** What to do. Words in backticks are CLI commands or options. */
  readonly remedy: string
  /** The stored error, which can have several lines. */
  readonly error?: string | undefined
  /** The id of the queued message that has the problem. */
  readonly messageId?: string | undefined
  /** The job that has the problem. */
  readonly job?: { readonly type: ElementRow; readonly id: ElementRow } | undefined
}

/** A problem before `publish`. Its remedy names operations with `command` or `run`, and never spells a command out. */
export type ProblemDraft<Tag extends string = StuckReason> = Draft<Problem<Tag>, "remedy">

/**
 * An object in a tenant, or the store that contains it: the subject of a problem, or a result of a search.
 *
 * @stability unstable
 */
export type Subject =
  | { readonly _tag: "Store" }
  | { readonly _tag: "Server"; readonly definition: string; readonly tuid: Tuid }
  | { readonly _tag: "Definition"; readonly definition: string }
  | { readonly _tag: "Index"; readonly definition: string; readonly name: string; readonly version: number }
  | { readonly _tag: "Projection"; readonly definition: string; readonly name: string }
  | { readonly _tag: "JobType"; readonly type: ElementRow }
  | { readonly _tag: "Job"; readonly type: ElementRow; readonly id: ElementRow }
  | { readonly _tag: "Schedule"; readonly type: ElementRow; readonly name: string }
  | { readonly _tag: "Workflow"; readonly workflow: string }
  | {
    readonly _tag: "Execution"
    readonly workflow: string
    readonly id: string
    /** Present in a problem, and if a search has found the execution by this key. A redacted payload hides it. */
    readonly idempotencyKey?: string
  }

/** Names a subject for display, such as `Cart ["ada"]`. */
export const formatSubject = (subject: Subject): string => {
  switch (subject._tag) {
    case "Store":
      return "the store"
    case "Server":
      return `${subject.definition} ${subject.tuid.text}`
    case "Definition":
      return subject.definition
    case "Index":
      return `index ${subject.name} version ${subject.version} of ${subject.definition}`
    case "Projection":
      return `projection ${subject.name} of ${subject.definition}`
    case "JobType":
      return `jobs of type ${subject.type.text}`
    case "Job":
      return `job ${subject.id.text} of type ${subject.type.text}`
    case "Schedule":
      return `schedule ${subject.name} of job type ${subject.type.text}`
    case "Workflow":
      return `workflow ${subject.workflow}`
    case "Execution":
      return `execution ${subject.id} of workflow ${subject.workflow}`
  }
}

/** Default age after which a message, a lock or a due job counts as a problem. */
export const DEFAULT_OLDER_THAN_MILLIS = 60_000
