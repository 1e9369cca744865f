/**
 * Finds the schemas of Effect's persisted queues, so that `Deployment.check` can test whether the stored elements still
 * decode. Otherwise a deploy that changes a schema could leave elements that no worker can read. Effect gives a schema
 * only to the factory of queues, and not to their store, so the check wraps that factory.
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
import type { AnyCodec } from "../../server/definition/model/model.ts"
import { describeMismatch } from "../../server/storage/layout/payloadErrors.ts"
import { CurrentTenant } from "../../store/tenant/service.ts"
import { queueJobType } from "../../workflows/durableQueue/jobNames.ts"

/** Returns the reason why a stored element does not decode, if there is one. */
type ElementCheck = (element: unknown) => Effect.Effect<string | undefined>

/** The queues from which the layer takes elements, by job type. */
export const RegisteredQueues = new Registry<{ readonly schema: AnyCodec; readonly checkElement: ElementCheck }>(
  "persisted queue"
)

/**
 * Decodes with the services of the code that calls `take`, which the schema may need. Effect's error could quote a
 * secret, so a failure is described by decoding again with the library's codec, whose errors hide secrets.
 */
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

/**
 * Call this before the application's layer is built with `memoMap`. It stores a wrapped factory there as the result of
 * `PersistedQueue.layer`, so the application gets that one. Each `take` then registers its queue's schema. It receives
 * no element, because the queue's store delivers none during a deployment check.
 */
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
