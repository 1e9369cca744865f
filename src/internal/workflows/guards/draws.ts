/**
 * Collects the _draws_ of a workflow's function: values such as a random id or the real time, which would differ in a replay.
 * `plainIds.ts` and `realClock.ts` say what a draw means. This file excuses the harmless ones, and acts on the rest.
 *
 * Owner: the run. A replay draws at the same places, so nothing is stored.
 *
 * 1. A draw is harmless in a field of a child's payload that may vary, because the child keeps its first payload. Effect
 *    awaits a digest before it passes that payload to the engine. So the draws are judged only when no fiber is busy, and
 *    the function starts no task until then.
 * 2. The driver stops a run only after the replay of its recorded steps.
 */
import type * as Effect from "effect/Effect"
import * as SchemaAST from "effect/SchemaAST"
import type * as Workflow from "effect/workflow/Workflow"
import { LazyMap } from "../../base/collections/lazyCollections.ts"
import type { Draw } from "../../base/runtime/draws.ts"
import { varyingFieldsOf } from "../definition/limitsAndOptions.ts"
import type { AnyFiber } from "../run/fiberTree.ts"
import type { Run } from "../run/runState.ts"
import type { Start } from "../run/watchers.ts"
import { keyOf } from "../storage/executionKeys.ts"
import { toIdMistake } from "./plainIds.ts"
import { isFunctionCode, mayRefund } from "./plainJavaScript.ts"
import { judge, type Mistake, type Verdict } from "./policy.ts"
import { toClockMistake } from "./realClock.ts"
import { warnOnce } from "./warnings.ts"

interface Finding {
  readonly mistake: Mistake
  readonly problem: string
  readonly verdict: Verdict
  /** Whether it is the function's own id in ordinary code. Any other draw can be excused without being found in a payload. */
  readonly isCertain: boolean
  /** Whether an earlier run may have drawn another random value here. */
  readonly isRedrawn: boolean
}

/** A UUID or a ULID. */
const ID = /[\da-f]{8}(?:-[\da-f]{4}){3}-[\da-f]{12}|[\dA-Z]{26}/g

/** Returns the fields of a payload that may differ between two starts of one execution. */
const listVaryingFields = (workflow: Workflow.Any): ReadonlyArray<PropertyKey> => {
  const { ast } = workflow.payloadSchema
  const fields = SchemaAST.isObjects(ast) ? ast.propertySignatures : []
  const withDefault = fields.filter(({ type }) => type.context?.constructorDefault !== undefined)
  return [...varyingFieldsOf(workflow), ...withDefault.map(({ name }) => name)]
}

const severityOf = ({ isCertain, isRedrawn, verdict }: Finding): number =>
  isCertain ? 3 : verdict !== "pass" ? 2 : isRedrawn ? 1 : 0

const worseOf = (first: Finding | undefined, second: Finding): Finding =>
  first === undefined || severityOf(second) > severityOf(first) ? second : first

export class Draws {
  /** Whether the replay has drawn a random value anew, and nothing excuses that. */
  hasRedrawn = false
  readonly #run: Run
  /** The draws that are not judged yet (1). An id in text form is its own key, and any other draw has its fiber. */
  readonly #pending = new LazyMap<string | AnyFiber, Finding>()

  constructor(run: Run) {
    this.#run = run
  }

  /** Whether the function's tasks must wait, because they could send a value that is not judged yet. */
  get isPending(): boolean {
    return this.#pending.size > 0
  }

  add(fiber: AnyFiber, draw: Draw): void {
    if (!isFunctionCode(this.#run, fiber)) return
    const key = typeof draw.id === "string" ? draw.id : fiber
    this.#pending.set(key, worseOf(this.#pending.get(key), this.#toFinding(fiber, draw)))
  }

  /** Forgets the draws for a payload that `fiber` executes (1). An id in the idempotency key would start another child. */
  excuse(fiber: AnyFiber, { encoded, payload, workflow }: Start): void {
    const fields = this.isPending ? listVaryingFields(workflow) : []
    if (fields.length === 0) return
    const key = keyOf(workflow, payload)
    const text = JSON.stringify(fields.map((field) => Reflect.get(Object(encoded), field)))
    for (const [id] of text.matchAll(ID)) if (!key.includes(id)) this.#pending.delete(id)
    // Nothing shows where random bytes or a time have gone.
    if (this.#pending.get(fiber)?.isCertain !== true) this.#pending.delete(fiber)
  }

  /** Judges the pending draws unless a fiber is busy. Returns the effect that logs a warning, if one is due. */
  review(): Effect.Effect<void> | undefined {
    const { functionExit, loop, stops } = this.#run
    if (!this.isPending || loop.fibers.isBusy) return undefined
    const found = [...this.#pending.values()]
    this.#pending.clear()
    this.hasRedrawn ||= found.some(({ isRedrawn }) => isRedrawn)
    const { mistake, problem, verdict } = found.reduce(worseOf)
    if (verdict !== "pass") stops.add(verdict === "fail" ? "strict" : "afterReplay", problem)
    const isStopped = stops.get("afterReplay") !== undefined && functionExit === undefined
    return isStopped || stops.get("strict") !== undefined ? undefined : warnOnce(this.#run, mistake, problem)
  }

  #toFinding(fiber: AnyFiber, draw: Draw): Finding {
    const run = this.#run
    const { mistake, problem } = draw.kind === "clock" ? toClockMistake(draw) : toIdMistake(draw)
    // A logger or a tracer that the function has provided itself may have made the draw.
    if (run.services.hasOwnTelemetry(fiber)) {
      return { mistake, problem, verdict: "pass", isCertain: false, isRedrawn: false }
    }
    const undoes = mayRefund(run, fiber)
    const verdict = judge(run, mistake, undoes)
    const isCertain = draw.kind === "ownId" && verdict !== "pass" && !undoes
    return { mistake, problem, verdict, isCertain, isRedrawn: draw.kind !== "clock" && !run.loop.isFirstVisit }
  }
}
