// socket.io with its adapter for streams: two servers, a client at each. With the argument `fetch`: its
// adapter for pub/sub, and three servers, each at another node if there are several.
const assert = require("node:assert");
const { createAdapter } = require("@socket.io/redis-streams-adapter");
const pubsub = require("@socket.io/redis-adapter");
const { Redis } = require("ioredis");
const { Server } = require("socket.io");
const { io: connect } = require("socket.io-client");
const { midway, sleep } = require("./jobs.js");

async function until(condition, what) {
  const deadline = Date.now() + 30000;
  while (!(await condition())) {
    assert(Date.now() < deadline, what);
    await sleep(20);
  }
}

async function main() {
  const servers = [];
  const clients = [];
  const heard = [[], []];
  for (const n of [0, 1]) {
    const server = new Server(0, {
      adapter: createAdapter(new Redis(process.env.REDIS_URL), { blockTimeInMs: 500 }),
      connectionStateRecovery: { maxDisconnectionDuration: 60000 },
    });
    server.on("connection", (socket) => {
      socket.join(["all", `room-${n}`]);
      socket.on("say", (text) => server.to("all").emit("said", text));
      socket.emit("ready");
    });
    server.on("ping", (answer) => answer(`server ${n}`));
    const client = connect(`http://127.0.0.1:${server.httpServer.address().port}`, { reconnectionDelay: 1000 });
    client.on("said", (text) => heard[n].push(text));
    client.on("question", (answer) => answer(n));
    await new Promise((ready) => client.once("ready", ready));
    servers.push(server);
    clients.push(client);
  }
  await until(async () => (await servers[0].fetchSockets().catch(() => [])).length === 2, "the servers did not meet");

  const texts = Array.from({ length: 200 }, (_, n) => `message ${n}`);
  for (const [n, text] of texts.entries()) {
    clients[n % 2].emit("say", text);
    if (n === 100) await midway();
    if (n % 10 === 0) await sleep(5);
  }
  await until(() => heard.every((list) => new Set(list).size === texts.length), "messages were lost");
  // Those on their way when the leader was killed are sent again.
  const again = Math.max(...heard.map((list) => list.length)) - texts.length;
  assert(again <= (process.env.MIDWAY ? 20 : 0), `${again} messages came twice`);

  // Only to a room at the other server, with answers of clients, and between servers.
  servers[0].to("room-1").emit("said", "to one");
  await until(() => heard[1].includes("to one"), "the room did not hear it");
  assert(!heard[0].includes("to one"));
  assert.deepEqual((await servers[0].timeout(10000).emitWithAck("question")).sort(), [0, 1]);
  assert.deepEqual(await servers[0].serverSideEmitWithAck("ping"), ["server 1"]);

  // A client that was away gets what it missed.
  clients[1].io.engine.close();
  await until(() => !clients[1].connected, "the client did not leave");
  servers[0].to("all").emit("said", "while away");
  await until(() => clients[1].connected, "the client did not come back");
  assert(clients[1].recovered, "the session was not found");
  await until(() => heard[1].includes("while away"), "what was missed did not come");
  console.log(`${texts.length} messages to two clients at two servers, ${again} of them twice`);
}

// The adapter asks PUBSUB NUMSUB how many servers will answer.
async function fetchSockets() {
  const urls = process.env.PORTS?.split(" ").map((port) => `redis://127.0.0.1:${port}`);
  const servers = [];
  let heard = 0;
  for (const url of urls ?? Array(3).fill(process.env.REDIS_URL)) {
    const subscriber = new Redis(url);
    const server = new Server(0, { adapter: pubsub.createAdapter(new Redis(url), subscriber) });
    await subscriber.ping(); // after the adapter's subscriptions
    const client = connect(`http://127.0.0.1:${server.httpServer.address().port}`);
    client.on("said", () => heard++);
    await new Promise((connected) => client.once("connect", connected));
    servers.push(server);
  }
  for (const server of servers) {
    for (let n = 0; n < 20; n++) assert.equal((await server.fetchSockets()).length, 3);
    for (let n = 0; n < 2000; n++) server.emit("said", n);
  }
  await until(() => heard === 3 * 3 * 2000, "messages were lost");
  console.log(`each of three servers found three sockets, which got all ${heard} messages`);
}

(process.argv[2] === "fetch" ? fetchSockets() : main()).then(
  () => process.exit(0),
  (error) => {
    console.error(error);
    process.exit(1);
  },
);
