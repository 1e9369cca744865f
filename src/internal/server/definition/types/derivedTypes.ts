/** The types that an application derives from a definition's class, to annotate its own functions. */
import type * as Effect from "effect/Effect"
import type * as ProtocolTypes from "../declarations/protocol.ts"

/**
 * Any server definition. Use it as the constraint of a type or function that takes a definition's class.
 *
 * @since 0.1.0
 * @category types
 */
export type Any = ProtocolTypes.HasServerTypes

type Name<C> = C extends ProtocolTypes.Protocol<infer N, any, any> ? N : never

/**
 * The messages of a definition by their tags, as `Client`, `Handle` and `CastInput` take them.
 *
 * @since 0.1.0
 * @category types
 */
export type Messages<C extends Any> = ProtocolTypes.ServerTypesOf<C>["messages"]

/**
 * The actions of a definition by their tags.
 *
 * @since 0.1.0
 * @category types
 */
export type Actions<C extends Any> = ProtocolTypes.ServerTypesOf<C>["actions"]

/**
 * The tags of a definition's calls.
 *
 * @since 0.1.0
 * @category types
 */
export type CallTag<C extends Any> = ProtocolTypes.CallTag<Messages<C>>

/**
 * The tags of a definition's casts.
 *
 * @since 0.1.0
 * @category types
 */
export type CastTag<C extends Any> = ProtocolTypes.CastTag<Messages<C>>

/**
 * The state type of a server definition.
 *
 * **Example** (Types of a definition)
 *
 * ```ts import.meta.vitest
 * import { Schema } from "effect"
 * import { DgenServer } from "effect-dgen"
 *
 * class Counter extends DgenServer.Service<Counter>()("Counter", {
 *   state: Schema.Struct({ count: Schema.Int }),
 *   messages: { Add: DgenServer.call({ payload: { by: Schema.Int }, success: Schema.Int }) }
 * }) {}
 *
 * const plus = (
 *   state: DgenServer.State<typeof Counter>,
 *   { by }: DgenServer.Payload<typeof Counter, "Add">
 * ): DgenServer.Success<typeof Counter, "Add"> => state.count + by
 *
 * plus({ count: 1 }, { by: 2 })
 * // => 3
 * ```
 *
 * @since 0.1.0
 * @category types
 */
export type State<C extends Any> = ProtocolTypes.ServerTypesOf<C>["state"]

/**
 * The type of a definition's tuids: the type of its `tuid` schema, or `Tuple.Tuple` if it declares none.
 *
 * @since 0.1.0
 * @category types
 */
export type Tuid<C extends Any> = ProtocolTypes.ServerTypesOf<C>["tuid"]

/**
 * The payload type of the message `Tag`, or `void` if the message has no payload.
 *
 * @since 0.1.0
 * @category types
 */
export type Payload<C extends Any, Tag extends keyof Messages<C>> = ProtocolTypes.PayloadOf<Messages<C>[Tag]>

/**
 * The success type of the call `Tag`.
 *
 * @since 0.1.0
 * @category types
 */
export type Success<C extends Any, Tag extends CallTag<C>> = ProtocolTypes.SuccessOf<Messages<C>[Tag]>

/**
 * The declared error type of the call `Tag`, or `never` if the call declares none.
 *
 * @since 0.1.0
 * @category types
 */
export type Error<C extends Any, Tag extends CallTag<C>> = ProtocolTypes.ErrorOf<Messages<C>[Tag]>

/**
 * The payload type of the action `Tag`, or `void` if the action has no payload.
 *
 * @since 0.1.0
 * @category types
 */
export type ActionPayload<C extends Any, Tag extends keyof Actions<C>> = ProtocolTypes.ActionPayload<Actions<C>[Tag]>

/**
 * The client that a definition's `client` returns.
 *
 * @since 0.1.0
 * @category types
 */
export type ClientOf<C extends { readonly client: (address: any) => Effect.Effect<any, any, any> }> = Effect.Success<
  ReturnType<C["client"]>
>

/**
 * What the handler of the message `Tag` may return, directly or as the result of its effect.
 *
 * @since 0.1.0
 * @category types
 */
export type Outcome<C extends Any, Tag extends keyof Messages<C>> = ProtocolTypes.OutcomeOf<
  Messages<C>[Tag],
  State<C>,
  Name<C>
>

/**
 * The `handlers` of a definition's behaviour, by their tags. Use it to write a handler apart from the behaviour.
 *
 * The compiler still refuses an impure handler. It then reports a plain mismatch at the annotation, and not one of the
 * explanations of `behaviour`.
 *
 * **Example** (A handler in its own declaration)
 *
 * ```ts import.meta.vitest
 * import { Effect, Schema } from "effect"
 * import { DgenServer } from "effect-dgen"
 * import { DgenTest } from "effect-dgen/testing"
 *
 * class Counter extends DgenServer.Service<Counter>()("Counter", {
 *   state: Schema.Int,
 *   messages: { Add: DgenServer.call({ payload: Schema.Int, success: Schema.Int }) }
 * }) {}
 *
 * const add: DgenServer.Handlers<typeof Counter>["Add"] = (by, count) => DgenServer.reply(count + by, count + by)
 *
 * const behaviour = Counter.behaviour({ init: Effect.succeed(0), handlers: { Add: add } })
 *
 * const program = Effect.flatMap(Counter, (counter) => counter.call("Add", 2))
 * await Effect.runPromise(program.pipe(Effect.provide(Counter.layer(behaviour)), Effect.provide(DgenTest.layer())))
 * // => 2
 * ```
 *
 * @since 0.1.0
 * @category types
 */
export type Handlers<C extends Any> = ProtocolTypes.Handlers<Messages<C>, State<C>, Name<C>, Tuid<C>>

/**
 * The argument of a definition's `layerLocked`, with handlers that require the services `R`.
 *
 * @since 0.1.0
 * @category types
 */
export type LockedHandlers<C extends Any, R = never> = ProtocolTypes.LockedHandlers<
  Messages<C>,
  State<C>,
  Name<C>,
  R,
  Tuid<C>
>

/**
 * The argument of a definition's `layerActions`, with handlers that require the services `R`.
 *
 * @since 0.1.0
 * @category types
 */
export type ActionHandlers<C extends Any, R = never> = ProtocolTypes.ActionHandlers<Actions<C>, State<C>, R, Tuid<C>>
