/**
 * The suspended runs that an engine keeps in memory (rule W12).
 *
 * Owner: the engine. Each runner drops its runs when its scope closes.
 *
 * 1. A run that leaves the cache is either returned to the caller or dropped. The earliest suspended one leaves first.
 * 2. A run may be outdated. Its `token` is in the state row only until another run begins (`history.ts`).
 */
import * as Effect from "effect/Effect"
import type { Address } from "./layout.ts"
import type { Run, RunOwner } from "./run.ts"

interface CachedRun {
  readonly run: Run
  readonly token: string
  /** The epoch of the store in which the run was suspended. */
  readonly epoch: number
}

const toKey = ({ id, workflow }: Address): string => JSON.stringify([workflow, id])

export class RunCache {
  readonly capacity: number
  readonly #runs = new Map<string, CachedRun>()

  constructor(capacity: number) {
    this.capacity = capacity
  }

  add(cached: CachedRun): void {
    this.take(cached.run.address)?.run.drop()
    this.#runs.set(toKey(cached.run.address), cached)
    const [earliest] = this.#runs.size > this.capacity ? this.#runs.values() : []
    if (earliest !== undefined) this.take(earliest.run.address)!.run.drop()
  }

  has(run: Run): boolean {
    return this.#runs.get(toKey(run.address))?.run === run
  }

  take(address: Address): CachedRun | undefined {
    const cached = this.#runs.get(toKey(address))
    this.#runs.delete(toKey(address))
    return cached
  }

  dropAll(owner: RunOwner): Effect.Effect<void> {
    return Effect.suspend(() => {
      const runs = [...this.#runs.values()].filter(({ run }) => run.owner === owner)
      for (const { run } of runs) this.take(run.address)
      return Effect.forEach(runs, ({ run }) => run.close, { concurrency: "unbounded", discard: true })
    })
  }
}
