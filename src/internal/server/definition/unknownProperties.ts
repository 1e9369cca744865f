/**
 * The compiler's explanation of an unknown property in the state that a handler or `init` returns (rule P1). It is one
 * line that names the property, like the explanation of an undeclared error (`undeclaredErrors.ts`).
 */
import type * as Effect from "effect/Effect"
import type { At, Update } from "./outcome.ts"
import type { UnknownProperties, UnlessGeneric } from "./stateKeys.ts"
import type { Explain } from "./undeclaredErrors.ts"

type Awaited<Result> = Result extends Effect.Effect<infer A, any, any> ? A : Result

type Returned<F> = F extends (...args: any) => infer Result ? Awaited<Result> : Awaited<F>

type UnknownInOutcome<Outcome, State> = 0 extends 1 & Outcome ? never
  : Outcome extends { readonly _tag: "Reply" | "NoReply" | "Stop" | "Lock"; readonly state: infer S }
    ? UnknownProperties<S, State>
  : Outcome extends Update<never, infer Inner, unknown> ? UnknownInOutcome<Inner, State>
  : never

type UnknownInInit<Result, State> = Result extends At<infer S, unknown, any> ? UnknownProperties<S, State>
  : UnknownProperties<Result, State>

type Problem<Subject extends string, Property> = `${Subject} returns a state with the unknown property ${
  & Property
  & string}: remove it, or add it to the schema`

type Problems<H, State> = {
  [T in keyof H & string]: Problem<`the handler of ${T}`, UnknownInOutcome<Returned<H[T]>, State>>
}

/** `Expected`, unless one of the handlers `H` returns a state with an unknown property. */
export type ExplainProperties<H, State, Expected> = UnlessGeneric<
  Explain<Problems<H, State>, Expected>,
  Expected,
  Problems<H, State>[keyof H & string]
>

type ExplainProblem<Text, Expected> = UnlessGeneric<[Text] extends [never] ? Expected : Text, Expected, Text>

/** Like `ExplainProperties`, for `init`. The compiler infers `I` from the first branch. */
export type ExplainInit<I, State, Expected> = [I] extends [never] ? I | Expected
  : ExplainProblem<Problem<"init", UnknownInInit<Returned<I>, State>>, Expected>
