/**
 * Derives the idempotency keys that an execution passes to other systems, so that a repeated activity does not charge
 * twice. Each use is recorded, so that an operator's retry can give a refunded charge a new key.
 *
 * The _salt_ tells the execution from others with its id, and a key's _generation_ counts its changes. A run is _lost_
 * if its lease expires, as after a crash.
 *
 * 1. A key follows from the execution's salt, its name and its generation. Only a retry changes a generation (`retryKeys.ts`).
 * 2. A use is written no later than the result of its activity, so the history has the keys of every recorded activity.
 *    It normally shares the next commit. After a lost run it commits first, because the request may crash the process
 *    again.
 */
import * as Effect from "effect/Effect"
import * as Equal from "effect/Equal"
import { deriveIdentity } from "../../base/encoding/identity.ts"
import { optionalReference } from "../../base/runtime/optionalReference.ts"
import type { EventLoop } from "../replay/eventLoop.ts"
import { CurrentFinalizer } from "../run/finalizers.ts"
import type { History } from "../run/history.ts"
import type { Lease } from "../run/lease.ts"
import * as Layout from "../storage/layout.ts"
import type { Call, Calls } from "./calls.ts"

/** The part of a run that its keys use. */
interface Run {
  readonly address: Layout.Address
  readonly salt: string
  readonly history: History
  readonly loop: EventLoop
  readonly calls: Calls
  readonly lease: Lease
  readonly owner: { readonly isReadOnly: boolean }
  readonly now: number
}

/** One attempt of an activity, and the scope of the code that has called it. */
interface Attempt {
  readonly name: string
  readonly number: number
  readonly call: Call
  readonly outer: KeyScope
}

/** Unfinished executions have sent these keys, so the derivation must not change. */
export const toKey = (salt: string, generation: string, executionId: string, name: string): string =>
  deriveIdentity(`${salt}/${generation}`, executionId, name)

/** Derives the keys of a workflow's function, or of one attempt of an activity. */
export class KeyScope {
  /**
   * `forward` for ordinary code, and `compensation` for an activity that a compensation has called. It becomes
   * `finalizer` when the scope's own compensations begin.
   */
  role: Layout.KeyUse["role"]
  readonly #run: Run
  readonly #attempt: Attempt | undefined
  readonly #generations: ReadonlyMap<string, number>
  readonly #used = new Set<string>()

  constructor(run: Run, attempt?: Attempt) {
    this.#run = run
    this.#attempt = attempt
    this.role = attempt === undefined || attempt.outer.role === "forward" ? "forward" : "compensation"
    this.#generations = attempt === undefined
      ? new Map(run.history.get(["payload"])?.keys?.map(([name, generation]) => [name, generation]))
      : attempt.outer.#generations
  }

  /** The name under which the history records that the scope's compensations begin. */
  get compensationNote(): string {
    return this.#attempt ? Layout.compensationOf(this.#attempt.name, this.#attempt.number) : Layout.COMPENSATION
  }

  derive(name: string): Effect.Effect<string> {
    const { address, salt } = this.#run
    const storedName = Layout.fitToKey(name) as string
    const generation = `${this.#generations.get(storedName) ?? 0}${this.#compensatedAttempts()}`
    const record = Effect.flatMap(CurrentFinalizer, (finalizer) => this.#recordUse(storedName, finalizer?.undoes))
    return Effect.as(record, toKey(salt, generation, address.id, name))
  }

  /** An attempt gets new keys after each earlier attempt of its activity that has run compensations of its own. */
  #compensatedAttempts(): string {
    if (this.#attempt === undefined) return ""
    const { name, number, outer } = this.#attempt
    let earlier = number - 1
    while (earlier > 0 && !this.#run.loop.marks.noted.has(Layout.compensationOf(name, earlier))) earlier--
    return outer.#compensatedAttempts() + (earlier > 0 ? `/${earlier}` : "")
  }

  #recordUse(name: string, undoes: string | undefined): Effect.Effect<void> {
    const { calls, history, lease, loop, now, owner } = this.#run
    const { call, name: activity = "", number = 0 } = this.#attempt ?? {}
    if (this.#used.has(name) || loop.isDropped || owner.isReadOnly) return Effect.void
    this.#used.add(name)
    const path = ["use", name, activity, number] as const
    const value: Layout.KeyUse = {
      role: this.role,
      after: loop.latestKeys.get(call?.wait.key) ?? null,
      ...undoes !== undefined && { undoes: Layout.fitToKey(undoes) as string }
    }
    if (Equal.equals(history.get(path)?.value, value)) return Effect.void
    history.put(path, { at: now, value })
    if (lease.lostRuns === 0) return Effect.void
    // Outside an activity, this flag forces a commit before the function's next activity starts.
    if (call === undefined) loop.hasNewEvents = true
    // An activity waits for the commit, unless a transactional activity is open. The loop that commits may be waiting
    // for that one, and the two would deadlock.
    const mayWait = call?.hasEnded === false && calls.transactionCount === 0
    return mayWait ? calls.stage(call, path, 0, () => Effect.void) : Effect.void
  }
}

export const CurrentKeyScope = optionalReference<KeyScope>("workflows/CurrentKeyScope")

export const deriveKey = (name: string): Effect.Effect<string> =>
  Effect.flatMap(CurrentKeyScope, (scope) =>
    scope === undefined
      ? Effect.die(new Error(`idempotencyKey("${name}"): call it in a workflow that DgenWorkflow.layer is running`))
      : scope.derive(name))
