/**
 * A dry run builds an application's layer for `Deployment.check`. Each component validates its options as usual, adds its
 * code to a `Registry`, and returns before it starts any work. The tenant of a dry run refuses all writes, so a
 * component that starts anyway can neither claim work nor change the store.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import { formatElement } from "../diagnostics/formatElement.ts"
import { optionalReference } from "./optionalReference.ts"

export interface DryRun {
  /** The read-only tenant, which is the only one that the layer may use. */
  readonly tenant: object
  readonly registered: Map<string, Set<unknown>>
}

export const CurrentDryRun = optionalReference<DryRun>("DryRun")

/** The components of one kind, by the names under which their work is stored. */
export class Registry<A> {
  readonly #kind: string

  constructor(kind: string) {
    this.#kind = kind
  }

  /** In a dry run, registers a component and returns `true`. The caller must then start nothing. */
  addIfDryRun(tenant: object, name: Tuple.Element, code: A): Effect.Effect<boolean> {
    return Effect.flatMap(CurrentDryRun, (dryRun) => {
      if (dryRun === undefined) return Effect.succeed(false)
      const key = this.#keyOf(name)
      if (tenant !== dryRun.tenant) {
        const problem = "uses a tenant, a workflow engine or a queue store that was built outside the check"
        const remedy = "Pass a layer that requires Tenant, and that builds its own workflow engine and queue store"
        return Effect.die(new Error(`the ${key} ${problem}. ${remedy}`))
      }
      dryRun.registered.set(key, (dryRun.registered.get(key) ?? new Set()).add(code))
      return Effect.succeed(true)
    })
  }

  /** Returns the components that a dry run has registered under a name. */
  get(dryRun: DryRun, name: Tuple.Element): ReadonlyArray<A> {
    return [...dryRun.registered.get(this.#keyOf(name)) ?? []] as Array<A>
  }

  /** Returns all components of this kind that a dry run has registered. */
  list(dryRun: DryRun): ReadonlyArray<A> {
    return [...dryRun.registered].flatMap(([key, all]) => key.startsWith(`${this.#kind} `) ? [...all] as Array<A> : [])
  }

  #keyOf(name: Tuple.Element): string {
    return `${this.#kind} ${formatElement(name)}`
  }
}

/** Dies in a dry run. Opening a store or a tenant can write, and the check would not read what it holds. */
export const forbidInDryRun = (layer: string): Effect.Effect<void> =>
  Effect.flatMap(CurrentDryRun, (dryRun) =>
    dryRun === undefined ? Effect.void : Effect.die(
      new Error(
        `it opens its own store with ${layer}. Pass a layer that requires Tenant, and provide the store outside it`
      )
    ))
