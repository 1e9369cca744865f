/**
 * Finds the schemas of Effect's persisted queues, so that `Deployment.check` can test whether the stored elements still
 * decode. Effect gives a schema to the factory of queues, and not to their store, so the check wraps that factory.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type * as Layer from "effect/Layer"
import * as PersistedQueue from "effect/persistence/PersistedQueue"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import type * as Scope from "effect/Scope"
import { makeQueueStore } from "../../adapters/persistence/queueStore.ts"
import { getCodec } from "../../base/encoding/codec.ts"
import { Registry } from "../../base/runtime/dryRun.ts"
import type { AnyCodec } from "../../server/definition/model.ts"
import { describeMismatch } from "../../server/storage/payloadErrors.ts"
import { CurrentTenant } from "../../store/tenant/service.ts"
import { queueJobType } from "../../workflows/durableQueue/jobNames.ts"

/** Returns the reason why a stored element does not decode, if there is one. */
type ElementCheck = (element: unknown) => Effect.Effect<string | undefined>

/** The queues from which the layer takes elements, by job type. */
export const RegisteredQueues = new Registry<{ readonly schema: AnyCodec; readonly checkElement: ElementCheck }>(
  "persisted queue"
)

/** The schema can need the taker's services. The library's codec only describes the problem, because it hides secrets. */
const makeElementCheck = (schema: AnyCodec, context: Context.Context<never>): ElementCheck => {
  const decode = Schema.decodeUnknownEffect(Schema.toCodecJson(schema))
  return (element) =>
    Effect.matchCause(Effect.provideContext(Effect.suspend(() => decode(element)), context), {
      onSuccess: () => undefined,
      onFailure: () =>
        Result.match(getCodec(schema).decode(element), {
          onSuccess: () => "the element does not match its schema",
          onFailure: (problem) => describeMismatch("the element", problem)
        })
    })
}

/** Makes `PersistedQueue.layer` provide a factory whose queues register their schemas, and deliver no element. */
export const replaceQueueFactory = Effect.fnUntraced(function*(memoMap: Layer.MemoMap, scope: Scope.Scope) {
  const tenant = yield* CurrentTenant
  const build = Effect.map(PersistedQueue.makeFactory, (factory) =>
    Context.make(PersistedQueue.PersistedQueueFactory, {
      make: (options) => {
        const register = Effect.contextWith((context: Context.Context<never>) => {
          const schema = options.schema as unknown as AnyCodec
          const checkElement = makeElementCheck(schema, context)
          return RegisteredQueues.addIfDryRun(tenant, queueJobType(options.name), { schema, checkElement })
        })
        return Effect.map(factory.make(options), (queue) => ({
          ...queue,
          take: (handler) => Effect.andThen(register, queue.take(handler))
        }))
      }
    }))
  yield* Effect.provideServiceEffect(
    memoMap.getOrElseMemoize(PersistedQueue.layer, scope, () => build),
    PersistedQueue.PersistedQueueStore,
    makeQueueStore
  )
})
