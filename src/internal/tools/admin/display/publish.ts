/**
 * The results and errors of `Admin` have plain strings, but the dashboard needs the `Wording` behind them. It is kept here,
 * beside each object, where neither a program nor `--json` sees it. A copy of the object has only the strings, so publish an
 * object last.
 */
import { type Text, Wording } from "./wording.ts"

type Wordings = Readonly<Record<string, Wording>>

const wordings = new WeakMap<object, Wordings>()

/** An object that is not published yet, in which the string `Field` can still be a `Wording`. */
export type Draft<A, Field extends keyof A> = Omit<A, Field> & { readonly [K in Field]: Text }

type Published<A> = { [K in keyof A]: Wording extends A[K] ? Exclude<A[K], Wording> | string : A[K] }

/** Keeps the wording of strings that an object already has, such as the `message` of an error. */
export const keepWording = <A extends object>(object: A, fields: Wordings): A => {
  if (Object.keys(fields).length > 0) wordings.set(object, fields)
  return object
}

/** Replaces each field that is a `Wording` with its string, and keeps the wording for the dashboard. */
export const publish = <const A extends object>(draft: A): Published<A> => {
  const worded = Object.entries(draft).filter(([, value]) => value instanceof Wording)
  const strings = Object.fromEntries(worded.map(([name, wording]) => [name, String(wording)]))
  return keepWording({ ...draft, ...strings }, Object.fromEntries(worded)) as Published<A>
}

/** Returns the wording of all fields of an object that have one. */
export const wordingsOf = (object: object): Wordings | undefined => wordings.get(object)

/** Returns the wording of one field, so that another sentence can include it. */
export const wordingOf = <Field extends string, A extends Readonly<Record<Field, string | undefined>>>(
  object: A,
  field: Field
): Wording | A[Field] => wordings.get(object)?.[field] ?? object[field]
