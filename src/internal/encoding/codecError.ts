/**
 * How encoders and decoders refuse: they throw a `Refused` from wherever they are, and who called them catches it in one
 * place and answers with a typed error. Nothing else is thrown by purpose.
 */

/** Where in a state: names of entries, ids of items, positions in arrays. */
export type Path = ReadonlyArray<string | number>

/** Names are as long as users make them; an error shows this much of one. */
const MAX_SEGMENT_CHARS = 60

const formatSegment = (segment: string | number): string => {
  const text = String(segment).toWellFormed()
  return text.length > MAX_SEGMENT_CHARS ? `${text.slice(0, MAX_SEGMENT_CHARS).toWellFormed()}…` : text
}

/** The path as an error shows it. */
const formatPath = (path: Path): string => path.map(formatSegment).join(".")

/** A value that cannot be written, or bytes that are none. */
export class CodecError extends Error {
  override readonly name = "CodecError"
  readonly field: string
  readonly problem: string
  constructor(path: Path, problem: string) {
    super(problem)
    this.field = formatPath(path)
    this.problem = problem
  }
}
