/** A `LanguageModel` for OpenAI's chat completions, which many other providers offer too. It streams text and one tool call. */
import { Config, Effect, Layer, Schema, Stream } from "effect"
import { AiError, LanguageModel, type Prompt, type Response, Tool } from "effect/ai"
import { FetchHttpClient, HttpClient, HttpClientRequest, HttpClientResponse } from "effect/http"

const maybe = <S extends Schema.Top>(schema: S) => Schema.optional(Schema.NullOr(schema))
const ToolCall = Schema.Struct({
  function: Schema.Struct({ name: maybe(Schema.String), arguments: maybe(Schema.String) })
})
const Choice = Schema.Struct({
  delta: Schema.Struct({ content: maybe(Schema.String), tool_calls: maybe(Schema.Array(ToolCall)) }),
  finish_reason: maybe(Schema.String)
})
const decodeChunk = Schema.decodeEffect(Schema.fromJsonString(Schema.Struct({ choices: Schema.Array(Choice) })))

const toMessage = ({ content, role }: Prompt.Message) => {
  if (typeof content === "string") return { role, content }
  const parts: ReadonlyArray<Prompt.Part> = content
  const result = parts.find((part) => part.type === "tool-result")
  if (result !== undefined) return { role, tool_call_id: result.id, content: JSON.stringify(result.result) }
  const call = parts.find((part) => part.type === "tool-call")
  return {
    role,
    content: parts.map((part) => part.type === "text" ? part.text : "").join(""),
    tool_calls: call &&
      [{ id: call.id, type: "function", function: { name: call.name, arguments: JSON.stringify(call.params) } }]
  }
}

const toFunction = (tool: Tool.Any) => ({
  type: "function",
  function: { name: tool.name, description: Tool.getDescription(tool), parameters: Tool.getJsonSchema(tool) }
})

/** A tool call arrives in fragments, so it is passed on at the end. */
const toParts = <E>(choices: Stream.Stream<typeof Choice.Type, E>) => {
  const call = { name: "", json: "" }
  let isComplete = false
  const text = Stream.map(choices, ({ delta, finish_reason }): Response.StreamPartEncoded => {
    call.name += delta.tool_calls?.[0]?.function.name ?? ""
    call.json += delta.tool_calls?.[0]?.function.arguments ?? ""
    isComplete ||= Boolean(finish_reason)
    return { type: "text-delta", id: "text", delta: delta.content ?? "" }
  })
  const end = Effect.try((): Array<Response.StreamPartEncoded> => {
    if (!isComplete) throw new Error("the response was cut off")
    return call.name === "" ? [] : [{ type: "tool-call", id: "call", name: call.name, params: JSON.parse(call.json) }]
  })
  return Stream.concat(text, Stream.fromIterableEffect(end))
}

const toAiError = (error: unknown) =>
  AiError.make({
    module: "OpenAi",
    method: "streamText",
    reason: new AiError.UnknownError({ description: `${error}` })
  })

const make = Effect.gen(function*() {
  const key = yield* Config.Redacted("OPENAI_API_KEY")
  const model = yield* Config.withDefault(Config.String("OPENAI_MODEL"), "gpt-4.1-mini")
  const url = yield* Config.withDefault(Config.String("OPENAI_BASE_URL"), "https://api.openai.com/v1")
  const http = HttpClient.filterStatusOk(yield* HttpClient.HttpClient)
  const streamText = ({ prompt, tools }: LanguageModel.ProviderOptions) =>
    HttpClientRequest.post(`${url}/chat/completions`).pipe(
      HttpClientRequest.bearerToken(key),
      HttpClientRequest.bodyJsonUnsafe({
        model,
        stream: true,
        messages: prompt.content.map(toMessage),
        tools: tools.map(toFunction),
        parallel_tool_calls: false
      }),
      http.execute,
      HttpClientResponse.stream,
      Stream.decodeText(),
      Stream.splitLines,
      Stream.filter((line) => /^data: ?\{/.test(line)),
      Stream.mapEffect((line) => decodeChunk(line.slice("data:".length))),
      Stream.flatMap(({ choices }) => Stream.fromIterable(choices)),
      toParts,
      Stream.mapError(toAiError)
    )
  return yield* LanguageModel.make({ streamText, generateText: () => Effect.die("this model only streams") })
})

export const OpenAiModel = Layer.effect(LanguageModel.LanguageModel, make).pipe(
  Layer.provide(FetchHttpClient.layer),
  // By default, fetch would send the transcript to any address that a redirect names.
  Layer.provide(Layer.succeed(FetchHttpClient.RequestInit, { redirect: "manual" }))
)
