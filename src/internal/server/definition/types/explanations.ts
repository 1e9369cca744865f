/**
 * The compiler's explanations of the common mistakes in handlers and in `init` (decision 55). A plain mismatch would
 * print the handler's type and the expected type, each with the whole state, several times. These types instead give the
 * method a `this` type that is one sentence, and the compiler checks `this` before the arguments.
 *
 * A mistake without an explanation is still a plain mismatch, so these types never decide what is type-safe.
 *
 * Throughout, `never` means "no mistake", and a template literal that contains `never` is itself `never`.
 * `0 extends 1 & T` tests whether `T` is `any`. `H` and `I` are the types of the handlers and the `init` that the
 * application has passed, `M` and `A` the messages and actions of its definition, and `T in keyof H` is one tag.
 */
import type * as Effect from "effect/Effect"
import type { BackendError } from "../../../../BackendError.ts"
import type { Tenant } from "../../../../Tenant.ts"
import type { Transaction } from "../../../../Transaction.ts"
import type { ErrorOf, FinalOutcomeOf, SuccessOf } from "../declarations/protocol.ts"
import type { Hosted } from "../declarations/requirements.ts"
import type { TransactionError } from "../errors/transactionError.ts"
import type { AnyDurable } from "../outcomes/durable.ts"
import type { At, Terminate, Update } from "../outcomes/outcome.ts"
import type { UnknownProperties, UnlessGeneric } from "../outcomes/stateKeys.ts"

/** Evaluates to `Expected`. The first branch exists so that the compiler also infers `T`, the argument's own type. */
export type Inferring<T, Expected> = [T] extends [never] ? T | Expected : Expected

/** The `this` type of a method: the explanations, or `unknown` if there are none. */
export type Explain<Text> = UnlessGeneric<[Text] extends [never] ? unknown : Text, unknown, Text>

/** The first explanation that applies. */
type Or<Text, Otherwise> = [Text] extends [never] ? Otherwise : Text

type Returned<F> = F extends (...args: any) => infer Result ? Result : F

type SuccessIn<Result> = Result extends Effect.Effect<infer A, any, any> ? A : Result

type ErrorIn<Result> = 0 extends 1 & Result ? never
  : Result extends Effect.Effect<any, infer E, any> ? 0 extends 1 & E ? never : E
  : never

type ServicesIn<Result> = 0 extends 1 & Result ? never
  : Result extends Effect.Effect<any, any, infer R> ? 0 extends 1 & R ? never : R
  : never

/** What a client or `Tenant.transact` requires. */
type ClientService = Tenant | Hosted<any> | { Service: { castAll: unknown } }

type UsesClient = "uses a client or Tenant.transact inside its transaction: use castTx, callTx or stateTx, or an action"

/** The explanation is a tuple, because a string cannot contain the name of an interface such as `HttpClient`. */
type ServiceMistake<Subject extends string, Result, Services = Exclude<ServicesIn<Result>, Transaction>> =
  [Services] extends [never] ? never
    : [Services] extends [ClientService] ? [`${Subject} ${UsesClient}`, Services]
    : [
      `${Subject} requires a service`,
      Services,
      "but it runs in a transaction and can run many times: move the side effect to an action"
    ]

/** Impurity that requires no service. Only an effect outside a transaction fails with `BackendError`. */
type Impurity<Result> = [Extract<Result, PromiseLike<unknown>>] extends [never]
  ? [Extract<ErrorIn<Result>, BackendError>] extends [never] ? never : UsesClient
  : "is async, but it runs in a transaction: return an Effect, and move the side effect to an action"

type ErrorName<E> = E extends { readonly _tag: infer Tag extends string } ? Tag : "an error without a _tag"

/** The explanation for errors `E` with which a handler must not fail. */
type Failure<E, Remedy extends string> = `can fail with ${
  BackendError extends E ? unknown extends E ? ErrorName<E> : "an error of a client or of the store"
    : ErrorName<E>
}: catch it, or ${Remedy}`

type WrongKeys<Actual, Expected> = [Actual, Expected] extends [object, Record<string, unknown>]
  ? string extends keyof Expected ? never
  : { [K in keyof Expected & string]: [Actual] extends [Pick<Expected, K>] ? never : K }[keyof Expected & string]
  : never

type Mismatch<Actual, Expected> = [Actual] extends [Expected] ? never
  : Or<`whose property ${WrongKeys<Actual, Expected>} is missing or of the wrong type`, "of the wrong type">

type ReplyMistake<Value, Success> = [Value] extends [Success] ? never
  : [Success] extends [void] ?
    "replies with a value, but its call has no success schema: add one, or reply with undefined"
  : `replies with a value ${Mismatch<Value, Success>}: make it match the call's success schema`

type UnknownProperty<Actual, State> = `returns a state with the unknown property ${
  & UnknownProperties<Actual, State>
  & string
}: remove it, or add it to the schema`

type StateMistake<Actual, State> = `returns a state ${Mismatch<Actual, State>}: make it match the state schema`

/**
 * Extracts the explanation for a forbidden outcome. Types such as `ReplyNotAllowed` (`outcomes/outcome.ts`) carry it as
 * the name of a property, the only name that contains a space.
 */
type Hint<Allowed, Tag> = Allowed extends { readonly _tag: infer Tags }
  ? Tag extends Tags ? keyof Allowed & `${string} ${string}` : never
  : never

type OutcomeMistake<Outcome, Allowed, Message, State, Name extends string> = Outcome extends Allowed ? never
  : Outcome extends { readonly _tag: infer Tag extends "Reply" | "NoReply" | "Stop" | "Lock" | "Update" } ? Or<
      `returns ${Uncapitalize<Tag>}, but ${Hint<Allowed, Tag>}`,
      Outcome extends Update<never, infer Inner, unknown>
        ? OutcomeMistake<Inner, FinalOutcomeOf<Message, State, Name>, Message, State, Name>
        : Or<
          Outcome extends { readonly value: infer Value } ? ReplyMistake<Value, SuccessOf<Message>> : never,
          Outcome extends { readonly state: infer S } ? StateMistake<Exclude<S, Terminate>, State> : never
        >
    >
  : "returns no outcome: return DgenServer.reply(value, state) or DgenServer.noReply(state)"

type UpdateError<Outcome> = Outcome extends Update<never, unknown, infer E> ? Exclude<E, TransactionError> : never

type UnknownInOutcome<Outcome, State> = 0 extends 1 & Outcome ? never
  : Outcome extends { readonly _tag: "Reply" | "NoReply" | "Stop" | "Lock"; readonly state: infer S }
    ? UnknownProperty<S, State>
  : Outcome extends Update<never, infer Inner, unknown> ? UnknownInOutcome<Inner, State>
  : never

type ResultMistake<Result, Allowed, Message, State, Name extends string, IsPure> = Or<
  IsPure extends true ? Impurity<Result> : never,
  Or<
    Failure<
      Exclude<
        ErrorIn<Result> | UpdateError<SuccessIn<Result>>,
        ErrorOf<Message> | (IsPure extends true ? TransactionError : never)
      >,
      Message extends { readonly error: unknown } ? "declare it as the call's error" : "use Effect.orDie"
    >,
    OutcomeMistake<SuccessIn<Result>, Allowed, Message, State, Name>
  >
>

/** The mistakes in the message handlers or locked handlers `H`. A handler of the `Expected` type is not examined further. */
export type HandlerMistakes<H, Expected, M, State, Name extends string, IsPure> = 0 extends 1 & H ? never : {
  [T in keyof H & keyof Expected & keyof M & string]: Or<
    IsPure extends true ? ServiceMistake<`the handler of ${T}`, Returned<H[T]>> : never,
    `the handler of ${T} ${
      Or<
        0 extends 1 & H[T] ? never : [H[T]] extends [Expected[T]] ? never
        : ResultMistake<Returned<H[T]>, SuccessIn<Returned<Expected[T]>>, M[T], State, Name, IsPure>,
        UnknownInOutcome<SuccessIn<Returned<H[T]>>, State>
      >
    }`
  >
}[keyof H & keyof Expected & keyof M & string]

type InitialState<Result> = Result extends At<infer S, unknown, any> ? S : Result

export type InitMistakes<I, Expected, State> = unknown extends I ? never : Or<
  ServiceMistake<"init", Returned<I>>,
  `init ${
    Or<
      [I] extends [Expected] ? never
        : Or<
          Impurity<Returned<I>>,
          Returned<I> extends Effect.Effect<infer Result, any, any> ? StateMistake<InitialState<Result>, State>
            : "is not an Effect: use Effect.succeed(state)"
        >,
      UnknownProperty<InitialState<SuccessIn<Returned<I>>>, State>
    >
  }`
>

export type ActionMistakes<H, A> = 0 extends 1 & H ? never : {
  [T in keyof H & keyof A & string]: A[T] extends AnyDurable ? never
    : `the action ${T} ${Failure<ErrorIn<Returned<H[T]>>, "define it with DgenServer.durable, which retries it">}`
}[keyof H & keyof A & string]

/** The mistakes in the options of a definition. */
export type DefinitionMistakes<IsHosted, IndexName> = [IndexName] extends [never] ? never
  : [IsHosted] extends [false] ? "indexes need a definition with hosted: true"
  : never
