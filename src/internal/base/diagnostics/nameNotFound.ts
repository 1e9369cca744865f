/** The error for a name that does not exist, shared by queues, schedules, durable actions and admin operations. */
import * as Record from "effect/Record"
import * as Schema from "effect/Schema"
import { formatSuggestion } from "./closestNames.ts"
import { formatElement } from "./formatElement.ts"

const HINTS = {
  "tenant": "run `effect-dgen tenants list` to list the tenants of the store",
  "definition": "no server of this definition has been started, hosted or sent a message in this tenant",
  "job type": "no job of this type has been added and no worker has been started for it in this tenant",
  "index": "list the indexes of the definition to see their names and versions",
  "projection": "no process has built its layer in this tenant, or it was removed",
  "workflow": "no process has registered it or started one of its executions in this tenant",
  "execution": "it has not started, its retention has ended, it was removed, or it belongs to another workflow",
  "step": "the history of the execution has no step with this name",
  "timer": "it has fired, was cancelled, or belongs to another server",
  "server":
    "nothing is stored for it. It has handled no message yet, has terminated, was killed, or has another address",
  "message": "it has left the queue or taken the lock. List the queue again",
  "dead letter": "it was requeued or removed, or belongs to another queue. List the dead letters again",
  "dead durable action": "it is not dead, or it was requeued or removed. List the dead actions again",
  "schedule": "no process has started it with layerCron, or it was removed"
} as const

/**
 * Nothing of this `kind`, such as `"server"`, `"dead letter"` or `"schedule"`, has the name, address or id `missing`.
 * Nothing was created or changed. A missing job is a `JobNotFound` instead.
 *
 * @stability unstable
 * @since 0.1.0
 * @category errors
 */
export class NameNotFound extends Schema.TaggedError<NameNotFound>("effect-dgen/NameNotFound")("NameNotFound", {
  kind: Schema.Literals(Record.keys(HINTS)),
  /** The name as the message shows it. */
  missing: Schema.String,
  /**
   * Up to five similar names of definitions, job types, workflows, indexes, projections or steps, closest first, in the
   * syntax of `Admin.parseElement`. Only `Admin` sets this field, and never for an id, an address or a tenant.
   */
  suggestions: Schema.optionalKey(Schema.Array(Schema.String)),
  /** The definition of a missing server, message or durable action. */
  definition: Schema.optionalKey(Schema.String),
  /** The server of a missing message. */
  tuid: Schema.optionalKey(Schema.String),
  /** The job type of a missing schedule. */
  type: Schema.optionalKey(Schema.Unknown),
  /** Whether the operation was a cast that would have created the missing server with `create: true`. */
  canCreate: Schema.optionalKey(Schema.Boolean)
}) {
  override get message(): string {
    return formatProblem(this) + formatSuggestion(this.suggestions)
  }
}

const formatProblem = ({ canCreate, definition, kind, missing, tuid, type }: NameNotFound): string => {
  if (kind === "server") {
    const advice = canCreate === true
      ? "To create it, cast with --create or { create: true }"
      : "List the servers to find its address"
    return `there is no server ${definition} ${missing}: ${HINTS.server}. ${advice}`
  }
  const problem = `there is no ${kind} ${missing}: ${HINTS[kind]}`
  if (type !== undefined) return `jobs of type ${formatElement(type)}: ${problem}`
  if (tuid !== undefined) return `${definition} ${tuid}: ${problem}`
  return definition === undefined ? problem : `${definition}: ${problem}`
}
