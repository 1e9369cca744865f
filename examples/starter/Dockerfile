FROM node:26-slim
WORKDIR /app
# A dependency that you installed from a .tgz file must be in this folder.
COPY package*.json *.tgz ./
RUN npm install --omit=dev && mkdir -m 700 /data && chown node /data
COPY src ./src
# Pass DATABASE_URL when you run the container. For sqlite:/data/app.db, also mount a
# named volume at /data.
ENV HOST=0.0.0.0
VOLUME /data
# In a small container, Node's default makes garbage collection take much of the CPU
# time. This setting needs a container with at least 512 MB of memory.
ENV NODE_OPTIONS=--max-semi-space-size=32
USER node
EXPOSE 3000
# Node runs directly, so that it receives SIGTERM and can finish its work.
CMD ["node", "src/main.ts"]
