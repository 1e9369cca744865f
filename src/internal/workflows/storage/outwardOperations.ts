/**
 * Recognises the recorded operations that act outside their execution, such as the start of a child. A history knows an
 * operation only by its name, `<kind>/<target>/<id>#<ordinal>`. The target is a workflow, a queue or a deferred, and can
 * itself contain slashes.
 */
import { DURABLE_QUEUE_PREFIX, RACE_PREFIX } from "../../base/platform/effectInternals.ts"
import { fromEventKey } from "./layout.ts"

/** An operation that starts work with a result of its own: a child, another execution, or an element of a `DurableQueue`. */
export interface Start {
  readonly type: "start"
  readonly kind: "startChild" | "execute" | "offer"
  /** The name of the workflow or the queue. */
  readonly target: string
  readonly id: string
}

/** An operation that only tells something to an execution or a queue. */
export interface Notice {
  readonly type: "notice"
  readonly kind: "signal" | "offer" | "interrupt" | "resume" | "clock"
}

const TARGET_AND_ID = /^(?<target>.*)\/(?<id>[^/]*)#\d+$/s

const toStart = (kind: Start["kind"], rest: string): Start | undefined => {
  const { id, target } = TARGET_AND_ID.exec(rest)?.groups ?? {}
  return id === undefined || target === undefined ? undefined : { type: "start", kind, target, id }
}

/** Returns the outward operation that an event key records, if any. */
export const toOutwardOperation = (key: string): Start | Notice | undefined => {
  const [type, name] = fromEventKey(key)
  if (type !== "value" || !name.includes("/")) return undefined
  const [kind, ...parts] = name.split("/")
  const rest = parts.join("/")
  switch (kind) {
    case "startChild":
    case "execute":
      return toStart(kind, rest)
    case "offer":
      return rest.startsWith(DURABLE_QUEUE_PREFIX) ? toStart(kind, rest) : { type: "notice", kind }
    case "signal":
      // Effect's race signals its winner to its own execution.
      return rest.startsWith(RACE_PREFIX) ? undefined : { type: "notice", kind }
    case "interrupt":
    case "resume":
    case "clock":
      return { type: "notice", kind }
    default:
      return undefined
  }
}
