/** A fake language model. It gives the same answer to the same prompt, and can continue a partial answer. */
import { Schedule, Stream } from "effect"

/** Returns the tool call that the model requests after its answer. Prompts that start with "please" need one. */
export const requestedTool = (prompt: string): string | undefined => /^please (.+)/i.exec(prompt)?.[1]

export const answer = (prompt: string): ReadonlyArray<string> => [
  `You said "${prompt}". I will count to forty, so that you have time to kill a process: `,
  ...Array.from({ length: 40 }, (_, index) => `${index + 1}${index < 39 ? ", " : "."}`)
]

/** Streams the tokens of the answer, except for the first `skipped`. */
export const generate = (prompt: string, skipped: number): Stream.Stream<string> =>
  Stream.fromIterable(answer(prompt).slice(skipped)).pipe(Stream.schedule(Schedule.spaced("100 millis")))
