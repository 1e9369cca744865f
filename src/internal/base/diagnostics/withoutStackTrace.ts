/** Creates an error without a stack trace, which is most of its cost. An overloaded process creates very many errors. */
export const withoutStackTrace = <A>(makeError: () => A): A => {
  const { stackTraceLimit } = Error
  Reflect.set(Error, "stackTraceLimit", 0)
  try {
    return makeError()
  } finally {
    Reflect.set(Error, "stackTraceLimit", stackTraceLimit)
  }
}
