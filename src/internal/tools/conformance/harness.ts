/**
 * Declares and runs the conformance tests, with which the author of a backend checks it against the library's contract.
 * They are part of the package, so each is a plain effect that any test framework can run.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Layer from "effect/Layer"
import * as Random from "effect/Random"
import type * as Scope from "effect/Scope"
import assert from "node:assert/strict"
import type { Backend } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import * as Tenant from "../../../Tenant.ts"
import type { ReasonTag } from "../../backend/shared/errors.ts"

/**
 * One conformance test.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface Test {
  /** The subject, such as `"conflicts"`. */
  readonly group: string
  readonly title: string
  /**
   * Runs the test on the live clock. The effect dies with an `AssertionError` if the backend violates the contract, and with
   * any error of the backend. It also dies after a minute.
   */
  readonly run: <E>(backend: Layer.Layer<Backend, E>) => Effect.Effect<void>
}

/** Builds the backend's layer again and opens the test's tenant with it, as another process would. */
export class OtherProcess
  extends Context.Service<OtherProcess, Effect.Effect<Context.Context<Backend | Tenant.Tenant>, never, Scope.Scope>>()(
    "effect-dgen/conformance/OtherProcess"
  )
{}

type Services = Backend | Tenant.Tenant | OtherProcess | Scope.Scope

type Declare = (title: string, body: () => Effect.fn.Return<void, BackendError, Services>) => void

const TIMEOUT = "1 minute"

/** A tenant name that no earlier run has used, so that the store need not be empty. */
export const uniqueName = Effect.map(Random.next, (random) => `conformance-${random.toString(36).slice(2)}`)

/** Returns the tests that `define` declares. Each runs in a tenant of its own. */
export const group = (name: string, define: (test: Declare) => void): ReadonlyArray<Test> => {
  const tests: Array<Test> = []
  define((title, generator) => {
    const body = Effect.gen(generator)
    const run: Test["run"] = (backend) =>
      Effect.flatMap(uniqueName, (tenant) => {
        const open = Effect.orDie(Layer.build(Layer.fresh(Layer.provideMerge(Tenant.layer([tenant]), backend))))
        return Effect.flatMap(open, (context) => Effect.provide(body, Context.add(context, OtherProcess, open)))
      }).pipe(Effect.timeout(TIMEOUT), Effect.scoped, Effect.orDie)
    tests.push({ group: name, title, run })
  })
  return tests
}

export const bytes = (...values: ReadonlyArray<number>): Uint8Array => Uint8Array.from(values)

/** Asserts that an effect fails for the reason with the tag `expected`. */
export const assertFails = <A, R>(expected: ReasonTag, effect: Effect.Effect<A, BackendError, R>, message?: RegExp) =>
  Effect.match(effect, {
    onFailure: (error) => {
      assert.strictEqual(error.reason._tag, expected)
      if (message !== undefined) assert.match(error.message, message)
    },
    onSuccess: () => assert.fail("the operation succeeded, but it must fail")
  })
