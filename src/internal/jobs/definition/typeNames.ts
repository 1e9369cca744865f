/**
 * Names job types in metrics, spans and logs. Workflows, durable actions and persisted queues run as job types that the
 * library makes, and appear under the names that the application has given them.
 */
import type * as Tuple from "../../../Tuple.ts"
import { formatAttribute, formatElement } from "../../base/diagnostics/formatElement.ts"

/** The library's job types are `[workflow, name]`, `[action, definition, tag]` and `[queue, name]`. */
export const TYPE_PREFIXES = {
  workflow: "effect-dgen/workflow",
  action: "effect-dgen/durable",
  queue: "PersistedQueue"
} as const

export type TypeLabels = {
  readonly kind: "job" | keyof typeof TYPE_PREFIXES
  readonly type: string
  /** The definition of a durable action. */
  readonly server?: string
}

export const labelsOfType = (type: Tuple.Element): TypeLabels => {
  const [prefix, ...names] = Array.isArray(type) ? type.map(formatAttribute) : []
  if (prefix === TYPE_PREFIXES.workflow && names.length === 1) return { kind: "workflow", type: names[0]! }
  if (prefix === TYPE_PREFIXES.queue && names.length === 1) return { kind: "queue", type: names[0]! }
  if (prefix === TYPE_PREFIXES.action && names.length === 2) {
    return { kind: "action", type: names[1]!, server: names[0]! }
  }
  return { kind: "job", type: formatAttribute(type) }
}

/** Names the jobs of a type at the start of a log line. */
export const formatJobs = (type: Tuple.Element): string => {
  const { kind, server, type: name } = labelsOfType(type)
  if (kind === "job") return `jobs of type ${formatElement(type)}`
  return kind === "action" ? `${server}: the durable action "${name}"` : `the ${kind} "${name}"`
}
